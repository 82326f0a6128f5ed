"""Runs a script for DDP with another method, unchanged: ``torchrun ... -m offbeat.ddp --method NAME train.py``.

Such a script knows that it is one rank of several, so its data, sums, counters, schedule and files are right as they
are. Only the mean of the gradients is replaced. DDP's wrapper stops communicating, and each rank becomes a worker at
the first step of its optimizer, as a simulated script does in `offbeat.unchanged`.

| module | job |
|---|---|
| `__main__`, `settings`, `hooks` | the command, and what it prepares in each process of the script |
| `interception` | follows the script, and passes its optimizer steps to the rank's replica |
| `wrappers` | takes the all-reduce out of `DistributedDataParallel`, unless the method is `AllReduce` |
| `job` | lets the ranks find their host and each other |
| `host` | the host's process, which rank 0 starts and ends |
| `rank` | the `Replica` of a rank, which provides the global model when the script evaluates or saves |
| `rounds` | keeps the script's collectives from deadlocking with the method's rounds |
"""
