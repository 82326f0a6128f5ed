"""Simulates a script that has never heard of offbeat, and keeps such a script from being launched.

In a simulation, one process takes every step, so the script's loops, counters and schedule are right as they are. Only the
step of its optimizer has to become that of a `Replica`, which is made at the first one.

| module | job |
|---|---|
| `hooks` | prepares a process as the script imports its libraries |
| `interception` | leads the calls of optimizers, scalers and ``backward`` to offbeat |
| `models` | finds the model that an optimizer trains |
| `training` | turns these calls into the steps of a replica |
| `only_rank` | lets a script for DDP run as its only rank |

A Trainer of Hugging Face or Lightning gets its integration instead, as a port would give it.
"""
