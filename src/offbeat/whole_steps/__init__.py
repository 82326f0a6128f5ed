"""Whole steps of the automatic mode. Each worker takes them by its own clock, and the host adds their updates.

    worker.py      the engine that ends a worker's rounds, and lets it stand by
    host.py        the server's state machine for such workers
    lead_limit.py  keeps the others near a main worker that saves

The mathematics, and the plan of who stands by, are a method like any other: see `methods.added_moves`.
"""
