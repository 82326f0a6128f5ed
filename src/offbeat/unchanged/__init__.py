"""Simulates a script that has not been ported to offbeat, and keeps such a script from being launched.

In a simulation, one process takes every step, so the script's loops, counters and schedule are right as they are. Only
the step of its optimizer has to become that of a `Replica`, which is created at the first one.

| module | job |
|---|---|
| `hooks` | prepares a process as the script imports its libraries, and lets a script for DDP run as its only rank |
| `interception` | redirects the calls of optimizers, scalers and ``backward`` to offbeat |
| `training` | finds the model that an optimizer trains, and turns those calls into the steps of a replica |

A Trainer of Hugging Face or Lightning gets its integration instead, as a port would give it.
"""
