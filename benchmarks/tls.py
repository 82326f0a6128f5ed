"""A large payload with and without TLS: what encryption costs, and how much of a link it fills at 100 ms of round trip.

Two network namespaces have links of 100 Mbit/s and 1 Gbit/s. One end requests a payload that takes the link 4 s, and
times it, less one round trip. The first transfer on a connection also opens its lanes and ends TCP's slow start, so it
has a row of its own. The headers of packets take 4.4 % of a near link. Distant links pass through a thread that delays
their packets, which have 9,000 bytes, and lose none. Processor time is that of a whole process, in which 1 Gbit/s leaves
8 s for a GB. This benchmark needs root, `ip`, `tc` and `/dev/net/tun`.
"""

import fcntl
import json
import math
import os
import select
import struct
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import repeat
from pathlib import Path
from typing import NamedTuple

import torch

from offbeat.runtime.net import lanes
from offbeat.runtime.net.network import TLS, Listener, ProcessNetwork
from offbeat.runtime.protocol.wire import frames as f
from offbeat.runtime.protocol.wire.events import Closed, Event, Link, Opened, Received
from offbeat.tensors.parcel import Parcel

from .support.measure import Row
from .support.namespaces import command

RATES, ROUND_TRIP = (100, 1000), 0.1
"""Mbit/s of the links, and seconds of the round trip of a distant one."""
SECONDS, REPEATS = 4.0, 3
CHUNK, TOKEN = 1 << 20, "the token of a benchmark"
ENDS = tuple(f"offbeat-tls-{os.getpid()}-{end}" for end in ("sender", "receiver"))
PORTS = {"": 5000, TLS: 5001}
NETWORKS = {"near": "10.78.0", "distant": "10.78.1"}
"""The two links, by the name of their devices."""
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""From linux/if_tun.h."""


class Series(NamedTuple):
    """The transfers on one connection."""

    seconds: list[float]
    sender: list[float]  # processor seconds; likewise `receiver`
    receiver: list[float]
    lanes: list[int]  # after each


def run() -> list[Row]:
    try:
        with links(), started(ENDS[0], "send") as sender:
            assert sender.stdout is not None
            sender.stdout.readline()
            return [row for link in NETWORKS for rate in RATES for row in measure(link, rate)]
    except (OSError, subprocess.SubprocessError) as error:
        return [Row("TLS", "%", (math.nan,), note=f"did not run: {error}")]


def measure(link: str, rate: int) -> list[Row]:
    """The rows of one link at ``rate`` Mbit/s."""
    for end in ENDS:
        shaping = "root", "tbf", "rate", f"{rate}mbit", "burst", "256kb", "latency", "100ms"
        command("tc", "-n", end, "qdisc", "replace", "dev", link, *shaping)
    chunks = max(2, round(SECONDS * rate * 1e6 / 8 / CHUNK))
    trip = ROUND_TRIP if link == "distant" else 0.0
    group = f"{rate:,} Mbit/s" + (f", {1e3 * trip:g} ms" if trip else "")

    def filled(series: Series, chunks: int = chunks) -> tuple[float, ...]:
        return tuple(8e-4 * CHUNK * chunks / rate / (seconds - trip) for seconds in series.seconds)

    plain, encrypted = transfers(link, chunks, "both")
    cost = tuple(100 * (a / b - 1) for a, b in zip(filled(plain), filled(encrypted), strict=True))
    both = ("without TLS", plain), ("with TLS", encrypted)
    rows = [
        Row(f"link filled {how}", "%", filled(series)[1:], group, f"lanes: {series.lanes[-1]}", 80.0)
        for how, series in both
    ]
    rows.append(Row("time that TLS adds", "%", cost[1:], group, aim=10.0, less=True))
    if trip:
        rows.append(Row("link filled by the first transfer, with TLS", "%", filled(encrypted)[:1], group))
    if trip and plain.lanes[-1] > 1:
        most = int(Path("/proc/sys/net/ipv4/tcp_wmem").read_text().split()[2])
        (single,), note = transfers(link, chunks // 4, "one lane"), f"tcp_wmem up to {most / 2**20:g} MiB"
        rows.append(Row("link filled by one lane, without TLS", "%", filled(single, chunks // 4)[1:], group, note))
    if not trip and rate == max(RATES):
        for how, series in both:
            for end, seconds in ("sender", series.sender), ("receiver", series.receiver):
                values = tuple(1e9 * value / (CHUNK * chunks) for value in seconds[1:])
                rows.append(Row(f"processor time of the {end} {how}", "s/GB", values, group, less=True))
    return rows


def transfers(link: str, chunks: int, kind: str) -> list[Series]:
    """Run `receive` in its namespace."""
    with started(ENDS[1], "receive", f"{NETWORKS[link]}.1", str(chunks), str(REPEATS), kind) as receiver:
        output, _ = receiver.communicate(timeout=600)
    if receiver.returncode:
        raise subprocess.CalledProcessError(receiver.returncode, "the receiver")
    return [Series(*series) for series in json.loads(output)]


@contextmanager
def started(end: str, *words: str) -> Iterator[subprocess.Popen[str]]:
    """A process that runs this module in the namespace ``end``."""
    words = "ip", "netns", "exec", end, sys.executable, "-m", __spec__.name, *words
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[1]) as process:
        try:
            yield process
        finally:
            process.kill()


# the links


@contextmanager
def links() -> Iterator[None]:
    """Create the namespaces and their links. Remove them at the end."""
    with ExitStack() as stack:
        tunnels = []
        for k, end in enumerate(ENDS):
            command("ip", "netns", "add", end)
            stack.callback(command, "ip", "netns", "delete", end)
            tunnels.append(os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK))
            stack.callback(os.close, tunnels[k])
            name = f"obtls{os.getpid()}-{k}"
            fcntl.ioctl(tunnels[k], TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
            command("ip", "link", "set", name, "netns", end, "name", "distant", "mtu", "9000", "txqueuelen", "10000")
        command("ip", "-n", ENDS[0], "link", "add", "near", "type", "veth", "peer", "name", "near", "netns", ENDS[1])
        for k, end in enumerate(ENDS):
            for link, network in NETWORKS.items():
                command("ip", "-n", end, "address", "add", f"{network}.{k + 1}/24", "dev", link)
                command("ip", "-n", end, "link", "set", link, "up")
        stop = threading.Event()
        thread = threading.Thread(target=delay, args=(*tunnels, stop))
        thread.start()
        stack.callback(thread.join)
        stack.callback(stop.set)
        yield


def delay(a: int, b: int, stop: threading.Event) -> None:
    """Pass each packet of one tunnel to the other one after half a round trip."""
    packets: deque[tuple[float, int, bytes]] = deque()
    while not stop.is_set():
        pause = max(0.0, packets[0][0] - time.perf_counter()) if packets else 0.1
        for source in select.select([a, b], [], [], pause)[0]:
            due, sink = time.perf_counter() + ROUND_TRIP / 2, b if source == a else a
            with suppress(BlockingIOError):
                for _ in range(64):
                    packets.append((due, sink, os.read(source, 1 << 14)))
        while packets and packets[0][0] <= time.perf_counter():
            os.write(*packets.popleft()[1:])


# the two processes


class End:
    """Owns connections. It answers a `BeginRound` with as many chunks as its round says, and an `AskSums` with its
    processor time. It keeps all other events."""

    deadline = math.inf

    def __init__(self) -> None:
        self.network = ProcessNetwork(TOKEN, 60.0, local=False)
        self.events: deque[Event] = deque()
        self.chunk = torch.randint(256, (CHUNK,), dtype=torch.uint8)

    def admit(self, link: Link, frame: f.Frame, length: int) -> None:
        pass

    def handle(self, event: Event) -> None:
        if isinstance(event, Received) and isinstance(event.frame, f.BeginRound):
            event.link.send(f.Model(), Parcel(repeat(self.chunk, event.frame.round), event.frame.round * CHUNK))
        elif isinstance(event, Received) and isinstance(event.frame, f.AskSums):
            event.link.send(f.Sums([time.process_time()]))
        elif isinstance(event, Opened | Received | Closed):
            self.events.append(event)

    def next_event(self) -> Opened | Received:
        """Wait until a connection is open or a frame has arrived. Raises ``ConnectionError`` if one ends."""
        self.network.wait(lambda: bool(self.events))
        event = self.events.popleft()
        if not isinstance(event, Opened | Received):
            raise ConnectionError(event)
        return event

    def processor_times(self, link: Link) -> tuple[float, float]:
        """The seconds that the other end and this one have computed so far."""
        link.send(f.AskSums())
        answer = self.next_event()
        assert isinstance(answer, Received)
        assert isinstance(answer.frame, f.Sums)
        return answer.frame.values[0], time.process_time()


def send() -> None:
    end = End()
    for scheme, port in PORTS.items():
        Listener(end.network, "0.0.0.0", port, TOKEN, end, 60.0, local=False, encrypted=bool(scheme))
    print("listening", flush=True)
    end.network.wait(lambda: False)


def receive(host: str, chunks: int, repeats: int, kind: str) -> None:
    """Print the `Series` without TLS and with it, which take turns; or of the ``kind`` "one lane", only the first."""
    end, results = End(), dict[Link, Series]()
    end.network.encrypted = False  # so that the scheme decides
    if kind == "one lane":
        lanes.WIDE = sys.maxsize
    for scheme in [""] if kind == "one lane" else PORTS:
        end.network.dial(f"{scheme}{host}:{PORTS[scheme]}", "the sender", end)
        link = end.next_event().link
        link.sinks[f.Model], results[link] = lambda index, chunk: None, Series([], [], [], [])
    for _ in range(1 + repeats):
        for link, series in results.items():
            before, began = end.processor_times(link), time.perf_counter()
            link.send(f.BeginRound(chunks))
            end.next_event()
            series.seconds.append(time.perf_counter() - began)
            after = end.processor_times(link)
            series.sender.append(after[0] - before[0])
            series.receiver.append(after[1] - before[1])
            series.lanes.append(len(link.stream.lanes))
    print(json.dumps(list(results.values())))


if __name__ == "__main__":
    torch.set_num_threads(1)
    if sys.argv[1] == "send":
        send()
    else:
        receive(sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), sys.argv[5])
