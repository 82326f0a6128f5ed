"""Passes over data that all workers share, and the schedulers that follow them."""
