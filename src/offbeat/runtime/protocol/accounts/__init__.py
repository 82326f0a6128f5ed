"""The host's bookkeeping: which workers take part, who holds which minibatch, and when the run is complete.

    minibatches.py  the names of passes and minibatches. Read this first.
    pass_table.py   what the host knows about each pass over the data
    leases.py       what it knows about each worker, who holds which minibatch, and how many are used
    allocation.py   the rules by which workers open passes and get minibatches, or wait for the main worker
    lifecycle.py    whether the run has begun, and when it is complete
    samples.py      compares the workers' data sets
    seats.py        the machines that have joined by an invitation
    notes.py        small values that restarted workers must know
    sums.py         totals over all workers, such as those of `Replica.reduce`
    jobs.py         the jobs of helpers in shared steps

Workers read and change these accounts by `requests`, which the `dispatcher` answers. Nothing here does any I/O, or
knows a frame or a model.
"""
