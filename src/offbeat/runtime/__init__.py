"""What all modes of a real run have in common. ``docs/protocol.md`` specifies what its processes send each other.

A run has one *host*, which hands out minibatches and writes the results, and *workers*, which compute gradients. The
modes (`parameter_server`, `whole_steps`, `shared_steps` and `peers`) build on this package, which imports none of them.
`host` and `entry` put a run together from both.

Code that uses sockets, threads and clocks can only be tested with real processes. That is slow, and cannot reproduce a
rare order of events. The runtime therefore has three layers:

    worker/      *Drivers* wait, and run the method's loop. The host's counterpart is the package `host`.
    protocol/    *State machines* make all decisions, without I/O. They take an event and the time, and return effects.
    net/         The *reactor* reads and writes all connections of a process, in one loop under one lock.

Beside them, `rendezvous` and `jobs` say how a process finds its run, and `shutdown` has the time limits for its end.

A slow handler delays every connection of its process, so evaluations and file writes run in other threads. A snapshot
is written from references to the state, which never changes.

``tests/system/disaster`` replaces the lowest layer with a simulated network, on which the state machines and the
workers' drivers run unchanged. Connections break, processes die and disks fill up at moments that follow from a seed.
Sockets, encryption and the host's files are outside that simulation, and are tested with real processes.
"""
