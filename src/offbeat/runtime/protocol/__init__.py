"""The protocol of a run, as state machines without sockets, threads, locks or clocks.

``handle(event, now)`` returns effects, which a driver carries out in order. `frames` are ``msgspec`` structs whose
types and ranges are checked during decoding, so a machine only sees valid fields. `sessions` lists the frames that a
worker may send in each state. Frames and states are data, so a test can compare them with ``docs/protocol.md``.

This folder has the machines, and the `config` and `fields` that all share. Their parts are in the folders below it.
`accounts` and `tensors` import no other one, `wire` builds on both, and `hosting` builds on `wire` in turn.

`host.HostMachine` handles what all runs share: admission, records, leases and the transfer of frozen tensors.
`server.ServerMachine` adds the model and serves visits, and `automatic` adds whole and shared steps.
The machines of runs without a server are in `peers`.

If a method replies with differences, the first reply builds on what the worker already has: the version in
``Hello.held``, or else the run's first model if ``Hello.blocks`` matches it. Otherwise it contains the whole model.
Versions are valid until the host restarts, or the run begins again with loaded weights.

An automatic run is an ordinary run with a server, whose plan travels inside the method's messages. It rolls back only
while no worker is done. The host then ends all sessions with ``Refused("lost")``, takes back their minibatches, and
continues with a new state machine.
"""
