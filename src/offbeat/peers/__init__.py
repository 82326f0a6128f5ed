"""All that only a run without a server needs: gossip, all-reduce and the methods that average.

The peers hold the model, and a *coordinator* takes the host's place. Each folder follows the rules of the runtime's layer
that it extends, so `protocol` and `host` have no I/O.

    worker/    a peer's driver, and its routes to other peers
    protocol/  a peer's machine, which runs the method's loop, and its parts that talk to other peers
    host/      the coordinator's machine, which decides who takes part in each round
    io/        all-reduce by NCCL or gloo, and the host's relay

Averages use ordinary frames, because a process group of ``torch.distributed`` is slow to form, and its members notice a
death in different ways. So one implementation serves all transports and the simulated network, and all living members get
the same mean, bit for bit. The price is a connection between each pair of members. NCCL can carry the vectors instead.
That is off by default, because its ports are not authenticated, and a replay then matches only up to rounding.

In timed rounds the coordinator decides who was on time, because the clocks of the members would disagree. All updates
have the same weight, so that each gradient counts the same. A late one is dropped: it would be stale in the next round.

torchft would not replace this. Its quorum covers a single all-reduce, whereas gossip and hierarchical methods need more,
and it discards the round of all members when one dies. Minibatches and snapshots need the coordinator anyway.
"""
