"""The mode without a server: gossip, all-reduce, and the methods that average, such as local SGD and DiLoCo.

Each worker is a *peer*, which holds a model and exchanges it with other peers directly. The host is a *coordinator*: it
leases minibatches, decides who takes part in each round, and writes the files, but computes no update. It admits peers
to a *span* of rounds at a time. A newcomer gets its first state from another peer, its *donor*.

    worker.py       `Peer`, the driver in a worker's process, and its routes to other peers
    protocol/       `PeerProtocol`, which runs the method's loop and decides what to send, without I/O
    coordinator.py  the host's state machine, which decides who takes part, without I/O
    peer_models.py  what the coordinator keeps of the model

`Peer.step` gives a gradient to `PeerProtocol.step`, and waits until that needs the next one. The protocol passes it to
the method's loop, and a `RequestHandler` answers what the loop asks for next: through the `Mailbox` for gossip, and
through the `Reducer` for an average. Their effects, such as frames to send, are carried out by the `Router`.

Averages use ordinary frames, because a process group of ``torch.distributed`` is slow to form, and its members notice a
death in different ways. So one implementation serves all transports and the simulated network, and all living members
get the same mean, bit for bit. The price is a connection between each pair of members. NCCL can carry the vectors
instead. That is off by default, because its ports are not authenticated, and a replay then matches only up to rounding.

In timed rounds the coordinator decides who was on time, because the clocks of the members would disagree. All updates
have the same weight, so that each gradient counts the same. A late one is dropped: it would be stale in the next round.

torchft would not replace this. Its quorum covers a single all-reduce, whereas gossip and hierarchical methods need
more, and it discards the round of all members when one dies. Minibatches and snapshots need the coordinator anyway.
"""
