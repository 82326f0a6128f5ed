"""The parts of a peer's machine that talk to other peers: `mailbox` answers them, over `reduce` and `delivery`."""
