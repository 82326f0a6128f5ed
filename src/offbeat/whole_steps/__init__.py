"""Whole steps: the automatic mode's local SGD. Each worker trains by itself, and the host adds up their updates.

A worker takes steps with its script's own optimizer until its *round* is over, which it decides by its own clock. It
then sends its *update*, the change of its parameters, and may train on meanwhile. The host's reply has the updates of
the others, which the worker adds to its parameters, and the plan for the next round. A worker that would slow the run
down *stands by*.

    worker.py   `Rounds`, the engine of a `ClockedWorker` that ends its rounds, and lets it stand by
    host.py     the host's side: a parameter server with timed rounds

The mathematics, and the plan of who stands by, are a method like any other: see `methods.added_moves`. Messages travel
as those of any other method with a server do: see `parameter_server`.
"""
