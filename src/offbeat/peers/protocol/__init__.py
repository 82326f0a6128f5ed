"""The decisions of a peer, without sockets, threads or clocks. Events go in, and effects come out.

peer        `PeerProtocol` runs the method's loop, and talks to the coordinator
mailbox     gossip: sends messages and states to other peers, and answers theirs
reduce      averages over a group of peers
delivery    the connections to other peers, over which each frame is taken once or returns to its sender
"""
