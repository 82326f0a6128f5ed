"""Vectors in blocks: how pure handlers run on a large model, with a few MB of memory beside their states."""
