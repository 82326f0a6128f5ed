"""The `coordinator`'s machine, and its parts: the peers' `averages`, their `calls`, and the mean of their models."""
