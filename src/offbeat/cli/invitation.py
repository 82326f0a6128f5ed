"""Tells other machines how to join a run.

An `Invitation` is the code that ``offbeat launch --invite`` prints and ``offbeat join`` reads. `Whereabouts` keeps it
usable when the host's address changes. For a server without ``--invite``, `invitation` words the command that joins.
"""

import base64
import contextlib
import ipaddress
import re
import secrets
import shlex
import sys
import time
import zlib
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Self

from .._base import machine
from .._base.files import whole_file
from .._base.log import without_values
from .._base.security import SECRET, is_loopback
from .display import err, for_all_shells, for_powershell, for_sh, shown

PREFIX = "ob1"
"""What an invitation begins with. The number is that of its format."""
FILE = "invitation"
"""The file in the run's folder that has it. Only its owner can read it."""
PORTS = range(7460, 7480)
"""A run with an invitation listens on the first free one, so that a firewall rule stays valid for later runs."""
ADVICE = """What usually helps:
  - The first machine's command must be running.
  - Its firewall must allow incoming connections on this TCP port.
  - On Windows, its network must be marked as private, and Python must be allowed in the firewall.
  - In WSL, it needs networkingMode=mirrored in .wslconfig, and a rule in the Hyper-V firewall.
  - From another network, its router must forward the port, and its command needs --advertise PUBLIC_ADDRESS.
  - Or put both machines into a VPN such as Tailscale, and start the first one again for a new invitation."""


@dataclass(frozen=True)
class Invitation:
    """All that a machine needs to join a run: the host's addresses, its port, and the run's token."""

    hosts: tuple[str, ...]
    """The addresses or names of the host's machine."""
    port: int
    token: str = field(repr=False)
    """`SECRET` random bytes, as hexadecimal digits."""

    @classmethod
    def new(cls, advertise: str | None, port: int, earlier: Path | None = None) -> Self:
        """An invitation to this machine, or to the addresses in ``advertise``, which commas separate.

        It has the token of the invitation in the folder ``earlier``, if there is one, and its port unless another
        ``port`` is given. Raises ``ValueError`` for an invalid address.
        """
        hosts = [host.strip().strip("[]") for host in advertise.split(",")] if advertise else machine.addresses()
        for host in hosts:
            if _packed(host) is None:
                raise ValueError(f"--advertise {host!r}: give addresses or names without a port, separated by commas")
        if not 0 <= port < 1 << 16:
            raise ValueError(f"--port {port}: must be from 1 to 65535")
        old = cls.stored(earlier) if earlier is not None and (earlier / FILE).exists() else None
        if old is not None and not advertise:  # a name or a router's address need not be given again
            hosts = [*dict.fromkeys([*hosts, *old.hosts])][: max(8, len(hosts))]
        token = secrets.token_hex(SECRET) if old is None else old.token
        return cls(tuple(hosts or ["127.0.0.1"]), port or (0 if old is None else old.port), token)

    @property
    def addresses(self) -> list[str]:
        """What a guest dials."""
        return [f"tls://{f'[{host}]' if ':' in host else host}:{self.port}" for host in self.hosts]

    @property
    def word(self) -> str:
        """The invitation in small letters and digits, which no chat program changes and a double click selects."""
        data = bytes.fromhex(self.token) + self.port.to_bytes(2) + b"".join(_packed(host) or b"" for host in self.hosts)
        return PREFIX + base64.b32encode(data + zlib.crc32(data).to_bytes(4)).decode().rstrip("=").lower()

    @classmethod
    def read(cls, text: str) -> Self:
        """The invitation whose `word` is ``text``, apart from case, spaces, line breaks and punctuation.

        Raises ``ValueError`` for anything else. Its message does not repeat the text, which may be most of a secret.
        """
        word = re.sub(r"[^a-z0-9]", "", text.lower())
        if not word.startswith(PREFIX):
            newer = ", or install the host's version of offbeat" if re.match(r"ob\d", word) else ""
            raise ValueError(f"this is not an invitation: pass the code that the host has printed, {PREFIX}...{newer}")
        with contextlib.suppress(ValueError):
            digits = word.removeprefix(PREFIX).upper()
            whole = base64.b32decode(digits + "=" * (-len(digits) % 8))
            data, hosts = whole[:-4], []
            if zlib.crc32(data).to_bytes(4) == whole[-4:] and (rest := data[SECRET + 2 :]):
                while rest:
                    size = {0: 4, 1: 16}.get(rest[0], rest[0] - 1)
                    host = rest[1 : 1 + size]
                    hosts.append(host.decode("ascii") if rest[0] > 1 else str(ipaddress.ip_address(host)))
                    rest = rest[1 + size :]
                if all(map(_packed, hosts)):
                    return cls(tuple(hosts), int.from_bytes(data[SECRET : SECRET + 2]), data[:SECRET].hex())
        raise ValueError(f"the invitation is cut short or mistyped ({len(word)} characters): copy all of it again")

    @classmethod
    def stored(cls, folder: Path) -> Self:
        """The invitation of the run in ``folder``. Raises ``OSError`` or ``ValueError``."""
        try:
            return cls.read((folder / FILE).read_text("utf-8"))
        except ValueError:
            raise ValueError(
                f"{folder / FILE} is damaged: delete it, and give all machines the new invitation"
            ) from None

    def store(self, folder: Path) -> None:
        """Keep the invitation in the run's ``folder``."""
        with whole_file(folder / FILE, private=True) as file:
            file.write(f"{self.word}\n".encode())

    def show(self, folder: Path, script: Sequence[str], sends_data: bool = True, is_trainer: bool = False) -> None:
        """Print the command with which a machine joins, and the invitation that it asks for.

        Output that is no terminal may be a log. It gets neither the invitation nor the values of the script's arguments.
        """
        err.print(
            f"offbeat: this run is at {shown(', '.join(self.hosts))}, port {self.port}. On each other machine, run"
        )
        is_private = err.file.isatty()
        words = [Path(script[0]).as_posix(), *script[1:]]  # Windows reads these slashes too
        words = ["--trainer"] * is_trainer + (words if is_private else without_values(words))
        err.print(f"\n  offbeat join {shown(for_sh(words))}\n")
        if for_all_shells(words) is None:
            err.print(f"or in PowerShell\n\n  {shown(for_powershell('offbeat join', words))}\n")
        if is_private:
            err.print(f"and paste this invitation when it asks\n\n  {self.word}\n")
        if sends_data:
            err.print(
                "offbeat: machines that join can read your training data, and those of evaluations. To prevent that, launch with --local-data"
            )
        if not is_private:
            err.print(f"offbeat: this output is not a terminal, so the invitation is only in {shown(folder / FILE)}")
        if all(map(is_loopback, self.hosts)):
            err.print("offbeat: other machines cannot reach this address: connect to a network, or give --advertise")


def _packed(host: str) -> bytes | None:
    """A byte for the kind of ``host`` (0: IPv4, 1: IPv6, else one more than a name's length), and its bytes. None if it is
    neither an address nor a name."""
    with contextlib.suppress(ValueError):
        address = ipaddress.ip_address(host)
        return bytes([address.version == 6]) + address.packed
    return bytes([len(host) + 1]) + host.encode() if re.fullmatch(r"[A-Za-z0-9_.-]{1,253}", host) else None


def invitation(address: str, has_token: bool, where: Path | None = None) -> str:
    """The command with which a worker joins the server at ``address``. It names the token, and does not contain it.

    ``where`` is the file to which the server has written the token.
    """
    host = address.rpartition(":")[0]
    place = "this machine (others need --host)" if is_loopback(host) else "another machine"
    command = f"offbeat worker --server {shlex.quote(address)} SCRIPT"
    if not has_token:
        place = (
            place
            if is_loopback(host)
            else "a machine that shares your home folder (others need OFFBEAT_TOKEN at both ends)"
        )
        return f"to join from {place}, run this as the same user\n  {command}"
    setting = '$env:OFFBEAT_TOKEN = "TOKEN";' if sys.platform == "win32" else "OFFBEAT_TOKEN=TOKEN"
    source = "this server's OFFBEAT_TOKEN" if where is None else f"the token in {where}"
    return f"to join from {place}, run this with {source} for TOKEN\n  {setting} {command}"


if TYPE_CHECKING:
    from ..host.host import Host

INTERVAL = 5.0
"""Seconds between two looks at this machine's addresses."""


class Whereabouts:
    """A context manager that lets guests find the host after its address has changed.

    Inside ``with``, it answers guests that search the local network for the host. It does nothing unless the server
    listens on all interfaces.

    Args:
        server: The host of the run.
        invited: The run's invitation, or None if it has none.
        has_own_addresses: Whether the invitation has this machine's addresses, and not ones that the user has given.
            Only then does `check` renew it when they change.
    """

    def __init__(self, server: Host, invited: Invitation | None, has_own_addresses: bool) -> None:
        is_everywhere = server.listener.host in ("0.0.0.0", "::")
        self.server, self.invited = server, invited if is_everywhere else None
        self._has_own_addresses, self._due = has_own_addresses, time.perf_counter() + INTERVAL
        self._closing = contextlib.ExitStack()

    def __enter__(self) -> Self:
        from ..runtime.net.discovery import Beacon

        if self.invited is not None:
            try:
                self._closing.callback(Beacon("0.0.0.0", self.invited.port, self.invited.token).close)
            except OSError as error:
                self.server.log.warning(f"guests cannot find this host if its address changes: UDP says {error}")
        return self

    def __exit__(self, *error: object) -> None:
        self._closing.close()

    def check(self) -> None:
        """Say so if this machine has an address that the invitation lacks. Those of IPv6 change daily, and do not count."""
        if self.invited is None or not self._has_own_addresses or time.perf_counter() < self._due:
            return
        self._due, folder = time.perf_counter() + INTERVAL, self.server.folder
        with contextlib.suppress(OSError, ValueError):  # the disk is full
            present = Invitation.new(None, self.invited.port, folder)
            if new := [host for host in present.hosts if ":" not in host and host not in self.invited.hosts]:
                present.store(folder)
                self.invited = present
                self.server.board.log.warning(
                    f"the host has the new address {', '.join(new)}. Guests in its network find it by themselves; others "
                    f"need the new invitation in its {folder / FILE}"
                )
