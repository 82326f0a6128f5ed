"""A peer's `machine`, and its parts that talk to other peers: `mailbox` answers them, over `reduce` and `delivery`."""
