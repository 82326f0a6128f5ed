"""A connection carries frames and their payloads between two processes.

No call blocks: data that the socket does not take yet stays in the `Outbox`. A connection begins with a `Greeting`: TCP
connects, TLS agrees on a key, and both ends prove that they know the token. Over a network, its socket then becomes a
`Stream`, which survives breaks.
"""

import contextlib
import errno
import math
import secrets
import selectors
import socket
import time
from collections.abc import Callable, Hashable
from functools import partial
from typing import Any

from ..._base.formats import Corrupt, OtherVersion
from ..._base.security import offers_tls
from ...tensors.parcel import Payload, max_whole
from ..protocol.wire.events import Closed, Opened, PartReceived, Received
from ..protocol.wire.frames import Frame, Refused
from ..protocol.wire.framing import AT_ONCE, ENCRYPTED, NONCE, STREAM_NAME, Decoder, Handshake, Lane, Sink, encode
from ..protocol.wire.progress import TransferProgress
from .lanes import LaneKeeper, Redial, round_trip
from .outbox import BUDGET, MIN_CHARGE, Outbox, show_progress, subject_of
from .reactor import SIGN_INTERVAL, Owner, Reactor
from .sockets import error_text, is_local, limit_silence, prepare
from .stream import BULK, Stream
from .tls import NoAgreement, TlsSocket


class Greeting:
    """Carries out a `Handshake` on a socket that never blocks. A `Connection` has one until it is open.

    Args:
        handshake: The state machine that makes and checks the proofs.
        outbox: The connection's queue of outgoing bytes.
        name: What messages call the other end.
        dials: Whether this end has dialled.
        encrypted: Whether TLS is required. An accepting end also uses it if the other end begins with it.
        is_local: Whether the socket is a Unix socket, which is never encrypted.
    """

    def __init__(
        self, handshake: Handshake, outbox: Outbox, name: str, dials: bool, encrypted: bool, is_local: bool
    ) -> None:
        self.handshake = handshake
        self.is_connecting = dials  # whether the other machine has yet to accept the connection
        self.connect_seconds = 0.0  # how long that has taken
        self.is_tls_pending = encrypted  # whether a key exchange is due, and not complete
        self._outbox, self._name, self._dials, self._is_local = outbox, name, dials, is_local
        self._may_encrypt = not (encrypted or dials or is_local)  # until the first byte tells
        self._received = b""  # of the next message
        self._began = time.perf_counter()
        if dials:
            outbox.add_bytes(handshake.first)

    def finish_connecting(self, sock: socket.socket) -> int:
        """Note that a dialled socket has become writable. Returns its error number, which is 0 if it is connected."""
        self.is_connecting, self.connect_seconds = False, time.perf_counter() - self._began
        try:
            code = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if not code and not self._is_local and sock.getsockname() == sock.getpeername():
                return errno.ECONNREFUSED  # a local port without a listener can get connected to itself
        except OSError:
            return errno.ECONNRESET
        return code

    def detect_tls(self, sock: Any) -> bool:
        """Return whether a key exchange is due. Raises ``BlockingIOError`` until the other end's first byte tells."""
        if self._may_encrypt:
            self.is_tls_pending, self._may_encrypt = offers_tls(sock), False
        return self.is_tls_pending

    def advance(self, sock: Any) -> None:
        """Continue the key exchange and the proofs. ``sock`` must be a `TlsSocket` if `detect_tls` has said so.

        Raises:
            BlockingIOError: The handshake is not complete yet.
            EOFError: The other end has closed the connection.
            PermissionError: The two ends have no common key or token. See `Handshake.receive` for other mistakes.
        """
        handshake = self.handshake
        if self.is_tls_pending:
            handshake.binding, self.is_tls_pending = self._agree_on_key(sock), False
        self._outbox.send(sock)
        while not handshake.done:
            if not (data := sock.recv(handshake.due - len(self._received))):
                raise EOFError
            self._received += data
            if len(self._received) == handshake.due:
                message, self._received = self._received, b""
                if answer := handshake.receive(message):
                    self._outbox.add_bytes(answer)
                    self._outbox.send(sock)

    def refuse(self, sock: Any) -> None:
        """Tell the other end why the handshake has failed. Raises ``OSError``."""
        last = ENCRYPTED if self.is_tls_pending and not self._dials else self.handshake.last_bytes
        if self.is_tls_pending and isinstance(sock, TlsSocket):
            sock.send_unencrypted(last)
        else:
            sock.send(last)

    def _agree_on_key(self, sock: TlsSocket) -> bytes:
        try:
            return sock.agree()
        except NoAgreement as error:
            cure = "check its address and its version" if self._dials else "it must use TLS"
            raise PermissionError(f"{self._name} and this process cannot agree on a key ({error}): {cure}") from None


READ, WRITE = selectors.EVENT_READ, selectors.EVENT_WRITE
PROOF_TIMEOUT = 10.0
"""Seconds within which a process that has dialled must prove that it knows the token."""
CLOSE_TIMEOUT = 5.0
"""Seconds for which a closing connection waits for a sign that the other end takes its last frames."""
RETRY_PAUSE = 0.01
"""Seconds after which a connection that has to wait for memory asks again."""


class Connection:
    """One end of a connection between two processes that know ``token``. Its events go to ``owner``.

    The owner gets `Opened` after the handshake, and `Closed` if the connection ends without a call of `close`. It gets
    no event of an accepted connection that ends during the handshake. A connection that turns out to be a lane of
    another one passes its socket on, also without an event.
    """

    def __init__(
        self,
        reactor: Reactor,
        sock: Any,
        name: str,
        owner: Owner,
        token: str,
        timeout: float,
        dials: bool,
        key: Hashable = None,
        decided: Callable[[Connection, Exception | None], None] = lambda link, mistake: None,
        encrypted: bool = False,
        lane: Lane | None = None,
        redial: Redial | None = None,
    ) -> None:
        """``name`` names the other end in messages. After ``timeout`` seconds the handshake fails, and later the kernel
        closes a connection to a machine that does not respond. ``key`` is passed on in `Opened` and `Closed`.
        ``decided`` is called when the handshake is over, with the mistake of the other end if it has failed by one.
        With ``encrypted`` the connection must use TLS, and an accepted one always may. The dialling end either makes a
        ``lane`` of another connection, or makes its own further lanes by ``redial``."""
        self.reactor, self.sock, self.name, self.owner, self.key = reactor, sock, name, owner, key
        self._decided, self._redial = decided, redial
        self._mistake: Exception | None = None  # of the other end, for which the connection has ended
        self.closed, self.open, self.dials = False, False, dials
        self.dialled_host = ""  # of a local socket: the host of the address that was dialled
        self.last_event = time.perf_counter()  # when the owner last got `Received` or `PartReceived`
        self.timeout = timeout
        self.stream: Stream | None = None  # also its `sock`, once a connection over a network is open
        self._keeper: LaneKeeper | None = None  # of that stream
        self.is_local = is_local(sock)
        self.is_near = self.is_local  # whether the other end counts as a process of this machine
        staging = reactor.staging
        if self.is_local:
            staging.local.add(self)
        self._decoder = Decoder(self._admit, partial(staging.admit, self), partial(staging.hand_over, self))
        self.sinks: dict[type[Frame], Sink] = self._decoder.sinks
        lane = lane or Lane(secrets.token_bytes(STREAM_NAME))
        handshake = Handshake(token, secrets.token_bytes(NONCE), dials, name, lane=lane)
        self._outbox = Outbox(reactor, self, name)
        self._greeting: Greeting | None = Greeting(handshake, self._outbox, name, dials, encrypted, self.is_local)
        self._last_sign = time.perf_counter()
        self._receiving = TransferProgress("", 0, math.inf)  # of the last large payload
        self._wire, self._last_read = 0.0, 0.0  # `Received.wire` so far, and when bytes last arrived
        self._cancel_retry: Callable[[], None] = lambda: None  # of a blocked decoder
        self._cancel_sign: Callable[[], None] = lambda: None  # of a starved connection
        self._busy_since: float | None = None  # since when the other end says that it does not read
        self._flush_scheduled = self._closing = False
        sock.setblocking(False)
        prepare(sock, timeout)
        self._events = READ | WRITE if dials else READ  # a dialled socket is connected once it is writable
        patience = timeout if dials else min(timeout, PROOF_TIMEOUT)
        self._cancel_timer = reactor.call_later(
            patience, lambda: self._disconnect(f"{name} did not answer within {patience:g} s")
        )
        reactor.selector.register(sock, self._events, self)
        reactor.links.add(self)

    @property
    def address(self) -> str:
        """This machine's address, at which other processes can reach it too."""
        return self.dialled_host or str(self.sock.getsockname()[0])

    @property
    def sent_bytes(self) -> int:
        """The bytes of all payloads that were passed to `send`, less the chunks that the other end already had."""
        return self._outbox.payload_bytes

    @property
    def is_transferring(self) -> bool:
        """Whether a large payload is under way, in either direction."""
        decoder, stream = self._decoder, self.stream
        receives = decoder.frame is not None and decoder.header.length >= BULK and not self._closing
        return receives or self in self.reactor.staging.sending or (stream is not None and stream.sends_bulk)

    # sending

    def send(self, frame: Frame, payload: Payload | None = None) -> None:
        """Send a frame, if the connection is open. ``payload`` must not change until it has arrived."""
        if self.closed or self._closing:
            return
        self._outbox.add(frame, payload)
        if self._keeper is not None and payload is not None:
            self._keeper.note_payload(payload.numel())
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self.reactor.flush_later(self._flush)

    def keep_alive(self) -> None:
        """While this process does not read, send what is queued, or else a sign of life. No event follows."""
        if not self.open or self.closed:
            return
        if not self._closing:
            self._outbox.add_sign_of_life()
        if self._outbox.has_data:
            with contextlib.suppress(OSError):  # it is raised again when the reactor sends the rest
                self._outbox.send(self.sock)
            if not self._flush_scheduled:
                self._flush_scheduled = True
                self.reactor.flush_later(self._flush)

    def show_life(self) -> None:
        """Tell the owner that the other end is alive, although no frame has arrived."""
        if self.open and not self._closing:
            self.last_event = self._last_sign = time.perf_counter()
            self.owner.handle(PartReceived(self, self.is_transferring))

    @property
    def pending(self) -> bool:
        """Whether sent data is still queued."""
        return self._outbox.has_data

    def close(self) -> None:
        """Send the queued frames, then close the connection. The owner gets no `Closed`."""
        if not self.closed and not self._closing:
            self._closing, self._decoder.blocked = True, False
            self._decoder.close()
            self.reactor.staging.forget(self)
            self.reactor.closing.add(self)
            self._restart_close_timer()
            if not self._flush_scheduled:
                self._flush()

    def _restart_close_timer(self) -> None:
        """Allow the other end another `CLOSE_TIMEOUT` seconds to take the last frames."""
        self._cancel_timer()
        self._cancel_timer = self.reactor.call_later(CLOSE_TIMEOUT, self.release)

    def abort(self) -> None:
        """Close the connection at once. The owner gets `Closed` if it has got `Opened`."""
        if self.open:
            self._disconnect(f"the connection to {self.name} was ended")
        else:
            self.release()

    def detach(self) -> socket.socket:
        """End the connection, and return its socket, which stays connected and is no longer encrypted. If the queued
        frames cannot be sent at once, it is shut down. The owner gets no `Closed`."""
        with contextlib.suppress(OSError):
            self._outbox.send(self.sock)
        if self._outbox.has_data:
            with contextlib.suppress(OSError):
                self.sock.shutdown(socket.SHUT_RDWR)
        self._forget()
        sock = socket.socket(fileno=self.sock.detach())
        sock.setblocking(False)
        return sock

    def limit_connecting(self, seconds: float) -> None:
        """Give up unless the other machine accepts the connection within ``seconds``. Its process may take longer."""

        def check() -> None:
            if self._greeting is not None and self._greeting.is_connecting and not self.closed:
                try:
                    self.sock.getpeername()
                except OSError:
                    self._fail_to_connect(f"no answer within {seconds:g} s", True)

        self.reactor.call_later(seconds, check)

    def _fail_to_connect(self, why: str, is_unanswered: bool) -> None:
        self._disconnect(f"cannot connect to {self.name.rpartition(' at ')[2]} ({why})", None, is_unanswered)

    # called by the reactor

    def ready(self, events: int) -> None:
        """Read and write as far as the ``events`` of the socket allow."""
        if self._greeting is not None:
            self._shake_hands(self._greeting)
            return
        if self._keeper is not None and self._keeper.stream.is_resuming:
            self._refusing(self._keeper.resume)
            return
        if events & WRITE:
            self._flush()
        if events & READ and not self.closed and not self._decoder.blocked:
            self._refusing(self._read)

    def look_again(self) -> None:
        """Go on with a payload that has waited for a computation."""
        if self._outbox.is_starved:
            self._flush()
        if self._decoder.blocked:
            self._try_again()

    def _refusing(self, read: Callable[[], object]) -> None:
        """Call ``read``, and end the connection if the other end has broken the protocol."""
        try:
            read()
        except Corrupt as error:
            self._refuse(error)

    def _read(self) -> None:
        budget, stream = BUDGET, self.stream
        if stream is not None:
            stream.wake_for_any()
        if self._closing:
            self._discard()
            return
        while budget > 0 or (stream is not None and stream.pending()):
            space = self._decoder.free_space()
            try:
                count = self.sock.recv_into(space)
            except BlockingIOError:
                if self._keeper is not None and self._decoder.reading is not None:
                    self._keeper.sleep_until(len(space))
                return
            except OSError as error:
                self._on_read_error(error)
                return
            if not count:
                self._on_break(f"{self.name} has closed the connection")
                return
            if not self._decode(count):
                return
            if count < len(space) and stream is None:  # a stream stops at the end of a segment
                return
            budget -= max(count, MIN_CHARGE)

    def _discard(self) -> None:
        """Read what arrives at a closing connection. It is no longer needed, but shows that the other end is alive."""
        self._restart_close_timer()
        try:
            if not self.sock.recv(AT_ONCE):
                self._on_break(f"{self.name} has closed the connection")
        except OSError as error:
            self._on_read_error(error)

    def _decode(self, count: int) -> bool:
        """Decode ``count`` more bytes, and pass complete frames on. Returns whether more may be read."""
        decoder, now = self._decoder, time.perf_counter()
        if decoder.reading is not None:  # what this process was too busy to read has taken no time
            self._wire += now - max(self._last_read, self.reactor.computing.ended)
        self._last_read = now
        for frame, payload in decoder.received(count):
            self.last_event, wire, self._wire = now, self._wire, 0.0
            self.owner.handle(Received(self, frame, payload, wire))
            if self.closed or self._closing:
                return False
        if decoder.sender_is_busy or self._busy_since is not None:
            self._allow_for_busy(now)
        if now - (self._last_sign if self.is_transferring else self.last_event) > SIGN_INTERVAL:
            self.show_life()
            if decoder.due and decoder.header.length > max_whole():
                show_progress(self.reactor, self._receiving, decoder.header.length - decoder.due)
        if decoder.blocked and not self.closed:
            self._watch(self._events)
            self._cancel_retry()
            self._cancel_retry = self.reactor.call_later(RETRY_PAUSE, self._try_again)
        return not (decoder.blocked or self.closed or self._closing)

    def _try_again(self) -> None:
        """Continue to read a large payload, if there is memory for it by now."""
        if self.closed or self._closing:
            return
        self.keep_alive()
        self._refusing(partial(self._decode, 0))
        if self.open and not self._decoder.blocked:
            self._watch(self._events | READ)
            self.ready(READ)

    def _allow_for_busy(self, now: float) -> None:
        """Keep the kernel from closing a connection whose other end takes no data, but is alive."""
        since = self._busy_since = (self._busy_since or now) if self._decoder.sender_is_busy else None
        if not self.is_local:
            limit_silence(self.sock, self.timeout + now - (since or now))

    def _admit(self, frame: Frame, length: int) -> None:
        self.owner.admit(self, frame, length)
        if self._keeper is not None:
            self._keeper.note_payload(length)
        if length > max_whole():
            self._receiving = TransferProgress(
                f"receiving {subject_of(frame)} from {self.name}", length, time.perf_counter()
            )

    def _flush(self) -> None:
        """Send as much of the queued data as the socket takes."""
        self._flush_scheduled = False
        if self.closed:
            return
        try:
            self._outbox.send(self.sock)
        except OSError as error:
            if not self._closing:
                self.ready(READ)  # a `Refused` with the reason may have arrived
            self._on_break(f"{self.name} is disconnected ({error.strerror or error})")
            return
        if self._outbox.has_data:
            self._watch(READ if self._outbox.is_starved else READ | WRITE)
            self._cancel_sign()
            if self._outbox.is_starved:
                self._cancel_sign = self.reactor.call_later(SIGN_INTERVAL, self._flush)
            if self._closing:
                self._restart_close_timer()
        elif self._closing:
            self._end_sending()
        else:
            self._watch(READ)

    def _end_sending(self) -> None:
        """Close the connection after its last frame.

        Over a network, this waits until the other end disconnects: it has read all frames then. If the socket was
        closed before and another heartbeat arrived, the kernel would drop what it has not sent yet.
        """
        if self.stream is None:
            self.release()
        else:
            self.stream.end()
            self._watch(READ)
            self._restart_close_timer()

    def _watch(self, events: int) -> None:
        """Have the reactor report these ``events``, but not READ while the decoder is blocked."""
        events = events & ~READ if self._decoder.blocked else events
        if self.stream is None:
            self.reactor.watch(self.sock, self, self._events, events)
        else:
            self.stream.watch(events)
        self._events = events

    # the handshake

    def _shake_hands(self, greeting: Greeting) -> None:
        """Continue the handshake. The other end may be anybody, so whatever fails here ends only this connection."""
        if greeting.is_connecting and (code := greeting.finish_connecting(self.sock)):
            self._fail_to_connect(error_text(code), code != errno.ECONNREFUSED)
            return
        try:
            if greeting.detect_tls(self.sock) and not isinstance(self.sock, TlsSocket):
                self._watch(0)  # the plain socket gives up its descriptor, also if the encrypted one cannot be made
                self.sock = TlsSocket(self.sock, self.dials)
            greeting.advance(self.sock)
        except BlockingIOError:
            self._watch(READ | WRITE if self.pending and not greeting.is_tls_pending else READ)
        except EOFError:
            self._disconnect(f"{self.name} has closed the connection")
        except (Corrupt, PermissionError, OtherVersion) as error:
            self._refuse(error)
        except OSError as error:
            self._disconnect(f"{self.name} is disconnected ({error.strerror or error})")
        else:
            self._watch(READ | WRITE if self._outbox.has_data else READ)
            self._on_proof(greeting)

    def _on_proof(self, greeting: Greeting) -> None:
        """Open the connection. If it is a further lane of another connection, pass its socket on to that one."""
        self._cancel_timer()
        self._greeting, lane = None, greeting.handshake.lane
        self._decided(self, None)
        if lane.generation or lane.number:
            ends = (link for link in self.reactor.links if link.stream is not None and link.dials == self.dials)
            link = next((link for link in ends if link.stream.name == lane.stream), None)
            self._forget()
            if link is None or self.is_local or not link._keeper.add(self.sock, lane):
                self.sock.close()
            return
        if not self.is_local:
            self._begin_stream(lane.stream, greeting.connect_seconds)
        self.open = True
        self.owner.handle(Opened(self, self.key, self.is_near))

    # lanes

    def _begin_stream(self, name: bytes, connect_seconds: float) -> None:
        """Replace the socket by a `Stream` that has it as its first lane."""
        reactor, sock = self.reactor, self.sock
        reactor.watch(sock, self, self._events, 0)
        stream = Stream(sock, name, lambda lane, before, events: reactor.watch(lane, self, before, events))
        self.sock = self.stream = stream
        stream.watch(self._events)
        self._keeper = LaneKeeper(
            reactor, stream, self.name, self.timeout, self.dials,
            self._outbox, lambda: self.is_transferring, self._flush, self._disconnect,
        )  # fmt: skip
        if self._redial is not None:
            self._keeper.dial_with(self._redial, round_trip(sock, connect_seconds))

    def _on_break(self, reason: str) -> None:
        """Handle the end of a socket: a transfer waits for a new lane, and any other connection ends."""
        if not self.closed and (self._keeper is None or not self._keeper.try_recover(reason)):
            self._disconnect(reason)

    # closing

    def _refuse(self, error: Exception) -> None:
        """Disconnect because the other end has broken the protocol, and send it the reason."""
        with contextlib.suppress(OSError):  # the other end may have disconnected already
            if self._greeting is None:
                self.sock.send(encode(Refused(str(error), "lost")))
            else:
                self._greeting.refuse(self.sock)
        self._disconnect(str(error), error)

    def _on_read_error(self, error: OSError) -> None:
        """Disconnect, unless the error only means that no data has arrived."""
        if not isinstance(error, BlockingIOError):
            self._on_break(f"{self.name} is disconnected ({error.strerror or error})")

    def _disconnect(self, reason: str, error: Exception | None = None, is_unanswered: bool = False) -> None:
        """Close the socket, and send `Closed` to the owner in the cases that `Connection` names."""
        if not self.closed:
            notify, self._mistake = not self._closing and (self.open or self.dials), error
            self.release()
            if notify:
                self.owner.handle(Closed(self, reason, self.key, error, is_unanswered))

    def release(self) -> None:
        """Close the socket at once, and drop queued frames. The owner gets no `Closed`."""
        if self.closed:
            return
        if self.stream is not None:
            self.stream.end()
        self._forget()
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_RDWR)
        self.sock.close()

    def _forget(self) -> None:
        """Release all but the socket."""
        self.closed, self.open = True, False
        if self._greeting is not None:
            self._decided(self, self._mistake)
        self.reactor.closing.discard(self)
        self.reactor.links.discard(self)
        self._cancel_sign()
        self.reactor.staging.forget(self)
        self._cancel_timer()
        if self._keeper is not None:
            self._keeper.close()
        else:
            with contextlib.suppress(KeyError, ValueError):
                self.reactor.selector.unregister(self.sock)
        self._outbox.clear()
        self._decoder.close()
