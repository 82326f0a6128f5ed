"""A `peer`'s driver, and its `routes` to other peers."""
