"""Simulated scripts in the test's own process."""

import tempfile
from pathlib import Path

import offbeat as ob
from offbeat.names import method_of
from offbeat.replica.simulated.folder import SimulationOrder, SimulationStatus
from offbeat.runtime.rendezvous import Rendezvous


class Simulated:
    """What ``offbeat simulate`` prepares for a script, in a new folder inside of ``parent``."""

    def __init__(self, parent: Path, method=None, cluster=1, memory=None, **order):
        self.folder = Path(tempfile.mkdtemp(dir=parent))
        method = method_of(method) if isinstance(method, str) else method
        cluster = ob.Cluster(cluster) if isinstance(cluster, int) else cluster
        SimulationOrder(repr(cluster), **order).write(self.folder)
        text = "" if method is None else repr(method)
        self.rendezvous = Rendezvous(simulation=str(self.folder), method=text, memory=memory)

    @property
    def trace(self) -> ob.Trace:
        return ob.Trace.read(self.folder / "trace.jsonl")

    @property
    def status(self) -> SimulationStatus:
        return SimulationStatus.read(self.folder)
