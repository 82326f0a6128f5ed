"""The first bytes on a connection. Both ends prove that they know the run's token, and compare their protocol versions.

dialling end                       accepting end
greeting, 32 random bytes   ->
                            <-     greeting, 32 random bytes
proof, lane                 ->
                            <-     proof, or `REFUSAL`
"""

import hashlib
import hmac
import struct
from typing import NamedTuple

from ...._base import formats
from ...._base.formats import Corrupt
from ...._base.security import key

GREETING = f"{formats.PROTOCOL:<23}\n".encode()
"""The first bytes from each end. Their length is the same in all versions, so that each can recognise the others."""
NONCE = 32
"""The number of random bytes after the greeting."""
ENCRYPTED = f"{'offbeat needs tls://':<23}\n".encode() + bytes(NONCE)
"""The answer to an unencrypted connection from an end that accepts only encrypted ones."""
REFUSAL = bytes(32)
"""The answer to a wrong proof. It distinguishes a wrong token from a process that has ended."""
STREAM_NAME = 16
"""The number of random bytes that name a stream."""
_LANE = struct.Struct(f"<{STREAM_NAME}sIB")


class Lane(NamedTuple):
    """Which lane of which stream a TCP connection is: see `net.stream`. Lane 0 of generation 0 begins a stream."""

    stream: bytes = bytes(STREAM_NAME)
    generation: int = 0  # rises each time all lanes are replaced
    number: int = 0


class Handshake:
    """One end of a handshake. Send `first`. Then pass `due` bytes at a time to `receive`, and send what it returns,
    until `done`."""

    def __init__(
        self, token: str, nonce: bytes, dials: bool, name: str, binding: bytes = b"", lane: Lane | None = None
    ) -> None:
        """``nonce`` are `NONCE` random bytes. ``dials`` is whether this end has dialled. ``name`` is the other end's,
        for messages. ``binding`` is the channel binding of an encrypted connection (RFC 5929): only its two ends have
        the same. The accepting end learns the ``lane`` from the dialling one."""
        self.lane = lane or Lane()
        self.key, self.binding, self.nonce, self.dials, self.name = key(token), binding, nonce, dials, name
        self.other_nonce = b""
        self.first = GREETING + nonce if dials else b""
        self.due = len(GREETING) + NONCE
        self.done = False

    def receive(self, data: bytes) -> bytes:
        """The answer to ``data``, which are `due` bytes.

        Raises ``PermissionError`` if the tokens differ or the other end requires encryption, `OtherVersion` for another
        version of the protocol, and `Corrupt` for anything else. The caller then sends `last_bytes` and disconnects.
        """
        if data == ENCRYPTED:
            raise PermissionError(
                f"{self.name} accepts only encrypted connections: unset OFFBEAT_NO_TLS here, or write tls:// before its address"
            )
        if not self.other_nonce:
            text = data[: len(GREETING) - 1].decode("latin-1") if data[len(GREETING) - 1 :][:1] == b"\n" else ""
            if not formats.check(text, formats.PROTOCOL, self.name):
                raise Corrupt(f"{self.name} does not speak offbeat's protocol")
            self.other_nonce, self.due = data[len(GREETING) :], len(REFUSAL) + (0 if self.dials else _LANE.size)
            return self._proof(b"dials") + _LANE.pack(*self.lane) if self.dials else GREETING + self.nonce
        if not self.dials:
            data, self.lane = data[: len(REFUSAL)], Lane(*_LANE.unpack_from(data, len(REFUSAL)))
        if data == REFUSAL and self.dials:
            raise PermissionError(f"{self.name} refuses the token: set OFFBEAT_TOKEN to the same secret at both ends")
        if not hmac.compare_digest(data, self._proof(b"accepts" if self.dials else b"dials")):
            if self.dials:
                raise PermissionError(f"{self.name} does not know this run's token: check OFFBEAT_TOKEN")
            raise PermissionError(f"{self.name} does not know the token")
        self.done = True
        return b"" if self.dials else self._proof(b"accepts")

    @property
    def last_bytes(self) -> bytes:
        """The last bytes to send after `receive` has raised. From them the dialling end learns the reason."""
        if self.dials:
            return b""
        return REFUSAL if self.other_nonce else GREETING + self.nonce

    def _proof(self, side: bytes) -> bytes:
        """The proof that one end knows the token. It is valid only for this connection, its lane, and this ``side``."""
        nonces = (self.nonce, self.other_nonce) if self.dials else (self.other_nonce, self.nonce)
        return hmac.new(
            self.key, b"".join((side, *nonces, _LANE.pack(*self.lane), self.binding)), hashlib.sha256
        ).digest()
