"""The public names of the package, as ``offbeat.NAME``."""

from . import methods, tasks
from .auto.choice import Automatic
from .core.accumulated import Accumulated
from .core.descent import SGD, Adam, AdamW, Rule
from .core.fragments import Contiguous, Fragmentation, Fragments
from .core.gossip import AveragingGossipMethod, GossipMethod, PairGossipMethod, PushGossipMethod, RoundGossipMethod
from .core.groups import Grouped
from .core.master import Correction, Master, Uncorrected
from .core.method import GradientServer, Local, Method, ServerMethod
from .core.periodic import OuterMethod, PeriodicMethod
from .core.problem import Problem
from .core.schedule import Constant, Cosine, MultiStep, Product, Schedule, Sequence, Table, Warmup
from .core.server_optimizer import ServerOptimizer
from .core.topology import (
    Complete,
    Exponential,
    Graph,
    Mixing,
    OnePeerExponential,
    RandomMatching,
    RandomPeer,
    RandomPull,
    Ring,
    Star,
    Topology,
    Torus,
)
from .core.values import ByWorkers
from .errors import Deadlock, Diverged, Failure, LinkLost, RunRefused, WorkerLost
from .experiment import Comparison, Grid, compare, rerun, tune
from .replica.neighbours import main_process_first
from .replica.per_worker import per_worker
from .replica.replica import Replica
from .shared_steps.script.micro_batches import MicroBatches
from .simulator import presets
from .simulator.chips import Chips
from .simulator.cluster import Cluster, Crash, Join, Leave
from .simulator.faults import Crashes, Fault, Loss, Partition, Straggler
from .simulator.network import Link, Network
from .simulator.processors import Machines
from .simulator.run import Run
from .simulator.simulation import simulate
from .simulator.speed import Fixed, Gamma, LogNormal, Recorded, Speed
from .simulator.speedup import Alone
from .tasks import Supervised
from .trace import Event, Incident, Trace

__all__ = [
    "SGD",
    "Accumulated",
    "Adam",
    "AdamW",
    "Alone",
    "Automatic",
    "AveragingGossipMethod",
    "ByWorkers",
    "Chips",
    "Cluster",
    "Comparison",
    "Complete",
    "Constant",
    "Contiguous",
    "Correction",
    "Cosine",
    "Crash",
    "Crashes",
    "Deadlock",
    "Diverged",
    "Event",
    "Exponential",
    "Failure",
    "Fault",
    "Fixed",
    "Fragmentation",
    "Fragments",
    "Gamma",
    "GossipMethod",
    "GradientServer",
    "Graph",
    "Grid",
    "Grouped",
    "Incident",
    "Join",
    "Leave",
    "Link",
    "LinkLost",
    "Local",
    "LogNormal",
    "Loss",
    "Machines",
    "Master",
    "Method",
    "MicroBatches",
    "Mixing",
    "MultiStep",
    "Network",
    "OnePeerExponential",
    "OuterMethod",
    "PairGossipMethod",
    "Partition",
    "PeriodicMethod",
    "Problem",
    "Product",
    "PushGossipMethod",
    "RandomMatching",
    "RandomPeer",
    "RandomPull",
    "Recorded",
    "Replica",
    "Ring",
    "RoundGossipMethod",
    "Rule",
    "Run",
    "RunRefused",
    "Schedule",
    "Sequence",
    "ServerMethod",
    "ServerOptimizer",
    "Speed",
    "Star",
    "Straggler",
    "Supervised",
    "Table",
    "Topology",
    "Torus",
    "Trace",
    "Uncorrected",
    "Warmup",
    "WorkerLost",
    "compare",
    "main_process_first",
    "methods",
    "per_worker",
    "presets",
    "rerun",
    "simulate",
    "tasks",
    "tune",
]
