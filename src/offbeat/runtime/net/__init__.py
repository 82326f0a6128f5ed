"""The network: sockets, encryption, and the loop that serves all connections of a process.

Start with `network.ProcessNetwork`, which listens and dials. It is a `reactor`, the event loop. Each `connection` turns
the bytes of its socket into frames, and passes them as events to its *owner*. That is usually an `actor`, which gives
them to a state machine of `runtime.protocol` and carries out the effects. Tests replace all this by a virtual `system`.

Tensors follow their frames on the same authenticated connection. They do not use gloo, which cannot cancel a receive,
closes a pair for good after a timeout, and opens ports without authentication. The thread that waits for an answer runs
the reactor itself. A thread per connection, or ``asyncio`` next to the script's thread, costs a hand-over for each
message: see ``docs/decisions/dependencies.md``.

**No thread that serves connections computes.** The `outbox` of a connection gets the chunks of a payload as another
thread computes them, and a further thread unpacks an `incoming` one. While the holder of the reactor's lock calls a
handler, a `StandIn` sends what is queued, and signs of life.

**On one machine**, processes connect through Unix sockets on Linux, and by TCP on macOS. Shared memory is about as
fast, because a payload has to be copied in and out of it too. CUDA IPC is not used, because its memory is valid only
while its owner lives.

**Over a network**, a `stream` of bytes outlives its TCP connections, which are called `lanes`. A broken transfer
resumes at its last byte, so no state machine has to know about the break. Only a transfer waits for a new lane, because
a killed process looks like a broken lane, and the others should not wait for it. Operating systems let one connection
have about 3 MB in flight, which is 250 Mbit/s at a round trip of 100 ms. Larger buffers need system settings, so a
distant transfer uses several lanes. The slowest one sets the pace.

**Encryption** (`tls`) covers all connections beyond the loopback interface. It is bound to the run's token, because
real certificates would need an authority. It uses TLS 1.2, because TLS 1.3 has no ``tls-unique`` and Python offers no
other channel binding. The certificate is a placeholder, because some builds of OpenSSL lack the anonymous suites with
AES-GCM. A token that leaks later does not decrypt recorded traffic.

**A host bounds its memory** (`staging`): it stops reading large payloads while too many are in flight, and admits
connections in turn. Payloads on slow links may use spare memory, so that others do not wait for them.

Only runs without a server use the `Relay`, and the process groups of `collectives`.
"""
