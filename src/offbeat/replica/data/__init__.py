"""Divides a script's data among the workers of a run, and keeps its learning rate schedule in step with the run.

A loop over `Replica.shard` is a *pass*, which all workers share. These modules follow one from the script to the host:

    shard.py           the iterable that the script loops over. Read this first.
    indexed_pass.py    the order and the length of one pass, which are the same at all workers
    leased_pass.py     gets this worker's minibatches of it from the host, one lease each
    leased_stream.py   the same for data without indices
    helped_pass.py     gets the micro-batches of a helper's jobs, in shared steps
    sources.py         makes minibatches from indices, with the script's own loader
    orders.py          lists an order from given random states
    origins.py         agrees on those states with the run

These last across passes:

    passes.py          what a replica knows about its passes; it owns the next three
    numbering.py       gives each pass its number, and runs the loop over epochs
    position.py        the run's step as this worker knows it, and the step at which the run ends
    host_client.py     requests to the host, warnings and refusals
    comparison.py      checks that this worker has the run's data, by a sample from `samples`
    data_state.py      the place in the data, for a script's own checkpoints
    reduction.py       sums over all workers after a pass, and barriers
    schedulers.py      makes learning rate schedulers follow the steps of the run
    learning_rates.py  shares the learning rates that a script sets by hand
    settings.py        makes all workers begin with the optimizer settings of worker 0
"""
