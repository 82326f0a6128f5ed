"""Presets of common clusters, with the sources of their numbers.

Each is a function of the number of workers and of the seconds that a worker takes for a gradient, which depend on the
model. The result is a plain `Cluster`, which ``dataclasses.replace`` can change further.
"""

import math
from collections.abc import Callable

from .cluster import Cluster, Crashes
from .network import Network
from .speed import Chips, Gamma

GIGABIT = 1e9 / 8
"""Bytes per second."""


def nvlink_host(workers: int = 8, seconds: float = 0.25) -> Cluster:
    """GPUs of one machine, joined by NVLink.

    150 GB/s for each GPU and direction: a V100 has six links of 25 GB/s (NVIDIA's NVLink page: 300 GB/s both ways; an
    H100 has 450 GB/s for each direction). 3 microseconds: a small peer-to-peer write takes 2.3 to 3.4, measured by
    p2pBandwidthLatencyTest on A100 and H100. Times vary by 2 % (assumed). Not modelled: a single pair of GPUs of a
    DGX-1 has only one or two of the six links.
    """
    return Cluster(workers, Gamma(seconds, 0.02), network=Network(3e-6, 150e9))


def ethernet_10g(workers: int = 32, seconds: float = 0.25) -> Cluster:
    """Machines on 10 Gb/s Ethernet, as SlowMo's experiments had.

    Wang, Tantia, Ballas, Rabbat (arXiv:1910.00643, section 4) used 32 DGX-1 on "commodity 10 Gbps Ethernet". A worker
    here is such a machine. 30 microseconds one way: published figures are 20 between applications on a local network
    (Hurwitz, Feng. Hot Interconnects 2003), and 36 within a cloud's zone. Times vary by 5 % (assumed).
    """
    return Cluster(workers, Gamma(seconds, 0.05), network=Network(30e-6, 10 * GIGABIT))


def ethernet_1g(workers: int = 8, seconds: float = 0.25) -> Cluster:
    """Machines on 1 Gb/s Ethernet: an office, a laboratory, a cheap cluster.

    50 microseconds one way: netperf measures 125 for the round trip of one byte through a gigabit switch. Machines
    differ by 10 % and times by 10 % (assumed).
    """
    return Cluster(workers, Gamma(seconds, 0.1, 0.1), network=Network(50e-6, GIGABIT))


def spot(workers: int = 32, seconds: float = 0.25) -> Cluster:
    """Spot machines of a cloud, which can be lost at any time and are replaced.

    0.5 losses per machine and hour, and 22 minutes until the replacement: published traces of bad days have 0.1 to 0.6
    losses (Bamboo, Thorpe et al. NSDI 2023; "Can't be late", Wu et al. NSDI 2024). A vendor's averages over months are
    four orders of magnitude lower. 10 Gb/s, 50 microseconds, and times that vary by 10 % are assumed. Here machines are
    lost one at a time. In those traces, two are lost at once on average.
    """
    return Cluster(
        workers,
        Gamma(seconds, 0.1),
        network=Network(50e-6, 10 * GIGABIT),
        faults=(Crashes(_within(seconds, 0.5), 22 * 60),),
    )


def home(workers: int = 16, seconds: float = 0.5) -> Cluster:
    """Volunteers' machines behind home connections, and a server in a data centre.

    100 Mb/s down and 50 Mb/s up: the medians of fixed connections worldwide are 97.6 and 52.8 (Ookla, January 2025). A
    session lasts 4 hours on average, as in sahajBERT's open training (40 volunteers, 600 sessions), and the next one
    begins 10 hours later. 25 ms one way, 1 Gb/s at the server, machines that differ by 50 % and times that vary by 20 %
    are assumed.
    """
    return Cluster(
        workers,
        Gamma(seconds, 0.2, 0.5),
        network=Network(25e-3, 50e6 / 8, download=100e6 / 8, server=GIGABIT),
        faults=(Crashes(_within(seconds, 0.25), 10 * 3600),),
    )


def chips(workers: int = 8, seconds: float = 10.0, chips: int = 1_200_000) -> Cluster:
    """Workers of equal size that have ``chips`` accelerators in total, by default as many as the largest planned runs.

    A chip is interrupted once a year, as in the simulations of Decoupled DiLoCo (arXiv:2604.21428). `Chips` describes
    the cost of an interruption. A gradient takes ``seconds`` with all chips of a worker. Messages cost nothing.
    """
    return Cluster(workers, Chips(chips // workers, seconds))


def _within(seconds: float, hourly: float) -> float:
    """The probability that an event with an average of ``hourly`` occurrences an hour occurs within ``seconds``."""
    return -math.expm1(-hourly * seconds / 3600)


PRESETS: dict[str, Callable[..., Cluster]] = {
    "chips": chips,
    "ethernet-10g": ethernet_10g,
    "ethernet-1g": ethernet_1g,
    "home": home,
    "nvlink-host": nvlink_host,
    "spot": spot,
}
"""The presets, by their names on the command line."""
