"""The automatic mode's worker and host. Each worker takes whole steps by its own clock, and the host adds their updates.

    worker.py      ends its rounds, stands by, and takes an engine of `shared_steps` when the run shares its steps
    host.py        the server's state machine for such workers
    lead_limit.py  keeps the others near a main worker that saves

The mathematics, and the plan of who stands by, are a method like any other: see `methods.added_moves`.
"""
