"""Divides a script's data among the workers of a run, and keeps its learning rate schedule in step with the run.

A loop over `Replica.shard` is a *pass*, which all workers share. These modules follow one from the script to the host:

    shard.py           the iterable that the script loops over. Read this first.
    indexed_pass.py    the order and the length of one pass, which are the same at all workers
    leased_pass.py     gets this worker's minibatches of it, or a stream's items, from the host, one lease each
    helped_pass.py     gets the micro-batches of a helper's jobs, in shared steps
    sources.py         makes minibatches from indices, with the script's own loader
    orders.py          agrees on random states with the run, and lists an order from them

These last across passes:

    passes.py          what a replica knows about its passes; it owns the next two
    position.py        the number of each pass, the run's step as this worker knows it, and where the run ends
    host_client.py     requests to the host, warnings and refusals
    comparison.py      checks that this worker has the run's data, by a sample from `sources`
    guesses.py         infers whether the script has skipped a minibatch, or keeps track of its own progress
    data_state.py      the place in the data, for a script's own checkpoints
    reduction.py       sums over all workers after a pass, and barriers
    schedulers.py      makes learning rate schedulers follow the steps of the run
    learning_rates.py  shares the learning rates that a script sets by hand
    settings.py        makes all workers begin with the optimizer settings of worker 0
"""
