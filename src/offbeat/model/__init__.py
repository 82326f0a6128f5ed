"""A torch module as vectors: its layout, views of its parameters, and copies of them."""
