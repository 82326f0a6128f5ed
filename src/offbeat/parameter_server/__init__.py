"""The mode with a parameter server: a worker sends a gradient or an update, and the server replies with the model."""
