"""A peer's process: `peer` has the driver that a training loop calls, and `routes` connects it to other peers."""
