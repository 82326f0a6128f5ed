"""A model's tensors apart from any method: their descriptions, bytes and digests, and those that are not trained."""
