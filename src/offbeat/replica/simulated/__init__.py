"""Runs a script on simulated workers: ``offbeat simulate train.py``.

The script believes that it is alone. It has one model, one optimizer and one loader, and takes every step, so its
schedule and its counters run as they do alone. Behind its `Replica`, a `driver` gives each step to the simulated worker
that is due. It then puts the next worker's parameters into the model, and that worker's state into the optimizer.

| module | job |
|---|---|
| `driver` | connects the replica to a `DrivenSimulation`, checks that the workers fit into memory, and reports |
| `rule` | lets the script's one optimizer step for many workers, each with its own state |
| `folder` | the files through which the command and the script's process talk |

The parameters of all workers are in main memory, wherever the model is.

The workers share all else that the script has: buffers such as running statistics, random generators and variables.
"""
