"""The protocol of a run, as code without sockets, threads, locks or clocks.

Each side has an object whose ``handle(event, now)`` returns effects, which an `Actor` carries out in order. The frames
are ``msgspec`` structs whose types and ranges are checked during decoding, so this code only sees valid fields. Frames
and states are data, so a test can compare them with ``docs/protocol.md``.

    host.py    `HostState`: what the host of any run knows and decides
    config.py  the settings of a run
    hosting/   the parts of `HostState`, and the interface that each mode implements
    wire/      frames, their bytes, events and effects
    accounts/  which worker has which minibatch, and what else the host keeps for the workers' scripts

`hosting` builds on `wire`, and `wire` on `accounts`. The modes are in packages of their own: `parameter_server`,
`whole_steps`, `shared_steps` and `peers`.

If a method replies with differences, the first reply builds on what the worker already has: the version in
``Hello.held``, or else the run's first model if ``Hello.blocks`` matches it. Otherwise it contains the whole model.
Versions are valid until the host restarts, or the run begins again with loaded weights.

An automatic run is an ordinary run with a server, whose plan travels inside the method's messages. It rolls back only
while no worker is done. The host then ends all sessions with ``Refused("lost")``, takes back their minibatches, and
continues with a new `HostState`.
"""
