"""`brief` with shared steps. With the argument ``waiting``, it goes on until a guest has computed a gradient."""

import sys
from pathlib import Path

from brief import ACCUMULATE, NOTES, backward, loader, net, optimizer

import offbeat as ob

is_waiting = "waiting" in sys.argv
replica = ob.Replica(net, optimizer=optimizer)
replica.share_steps()
for micro_batches in replica.shard(loader(100_000) if is_waiting else loader(), accumulate=ACCUMULATE):
    for indices in micro_batches:
        backward(indices, "main" if replica.main else "guest")
    replica.step()
    if is_waiting and replica.main and Path(NOTES, "guest").exists():
        replica.stop()
