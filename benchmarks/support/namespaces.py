"""Machines as network namespaces, with slow links to a common bridge. This needs root, and `ip` and `tc`."""

import re
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

RATE = "20mbit"
BRIDGE, HOST, PORT = "offbeat-bench", "10.79.0.{}", "5000"


@contextmanager
def machines(rates: Sequence[str]) -> Iterator[None]:
    """Create a network namespace for each machine, with a link of its rate to a common bridge. Remove them at the end."""
    names = [f"{BRIDGE}-{r}" for r in range(len(rates))]
    if Path("/sys/class/net", BRIDGE).exists():
        raise FileExistsError(
            f"the bridge {BRIDGE} exists, so another benchmark is running: wait for it. If it was killed, "
            f"run `ip link delete {BRIDGE}`, and `ip netns delete` for each namespace whose name begins like that"
        )
    try:
        command("ip", "link", "add", BRIDGE, "type", "bridge")
        command("ip", "link", "set", BRIDGE, "up")
        for r, name in enumerate(names):
            end = f"{BRIDGE}{r}"
            command("ip", "netns", "add", name)
            command("ip", "link", "add", end, "type", "veth", "peer", "name", "wire", "netns", name)
            command("ip", "link", "set", end, "master", BRIDGE, "up")
            command("ip", "-n", name, "address", "add", f"{HOST.format(r + 1)}/24", "dev", "wire")
            for device in ("lo", "wire"):
                command("ip", "-n", name, "link", "set", device, "up")
            set_rates(r, rates[r], rates[r])
        yield
    finally:
        for r, name in enumerate(names):
            # The kernel would remove a namespace's link only later, when the next run may need its name.
            with suppress(subprocess.CalledProcessError):
                command("ip", "link", "delete", f"{BRIDGE}{r}")
            with suppress(subprocess.CalledProcessError):
                command("ip", "netns", "delete", name)
        with suppress(subprocess.CalledProcessError):
            command("ip", "link", "delete", BRIDGE)


def set_rates(machine: int, down: str, up: str) -> None:
    """Limit the link of a ``machine``, also while it is in use."""
    for place, device, rate in ((), f"{BRIDGE}{machine}", down), (("-n", f"{BRIDGE}-{machine}"), "wire", up):
        limit = "tbf", "rate", rate, "burst", "32kb", "latency", "400ms"
        command("tc", *place, "qdisc", "replace", "dev", device, "root", *limit)


def bytes_sent(pid: int) -> int:
    """The bytes that all machines have put on their links so far. ``pid`` is that of the process that has created them."""
    devices = (line.split(":") for line in Path(f"/proc/{pid}/net/dev").read_text().splitlines()[2:])
    return sum(int(counts.split()[0]) for name, counts in devices if re.fullmatch(rf" *{BRIDGE}\d+", name))


def admit_only(machine: int, port: str) -> None:
    """Let a machine drop all TCP packets that do not come from this ``port``, as a firewall does."""
    rule, arriving = ("ip", "-n", f"{BRIDGE}-{machine}", "rule"), ("iif", "wire", "ipproto", "tcp")
    command(*rule, "add", "priority", "1", *arriving, "sport", port, "lookup", "local")
    command(*rule, "add", "priority", "2", *arriving, "blackhole")
    command(*rule, "add", "priority", "3", "lookup", "local")
    command(*rule, "delete", "priority", "0")  # it would deliver them first


def command(*words: str) -> None:
    """Run a command. Raises ``CalledProcessError`` if it fails."""
    subprocess.run(words, check=True, capture_output=True, timeout=20)
