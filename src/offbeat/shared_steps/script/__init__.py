"""Shared steps in a script: `Replica.share_steps`. `shared_steps` has the decisions, and explains the terms.

All workers run the same script, and have all micro-batches of a step, so that each can count its tokens. The loop over a
step's `MicroBatches` yields only the worker's own. When it ends, the main worker has the whole gradient, and a helper
has sent its part. `Replica.step` then does nothing at a helper.

    micro_batches.py  what a script sees
    interface.py      what this folder sees of a script
    part.py           how a script drives the loop of its role
    steps.py          gives it that loop
    leader.py         the loop of the main worker
    early.py          its jobs for the step after the present one
    cutter.py         whether it cuts a step's micro-batches, and the audits that allow it
    slicing.py        the parts of a micro-batch, and the scale of their gradients
    inputs.py         how its micro-batches reach a helper
    packing.py        their bytes
    helper.py         the loop of a helper
    job.py            its account of one job
    rehearsals.py     its steps without a job
    arrivals.py       lets its forward pass begin while the weights arrive
    after_step.py     gives its script the weights after the step, if that reads them
    awaited.py        how both wait for a weight
    backward.py       lets its gradient leave during the backward pass
    evaluation.py     divides an evaluation
    calls.py          what a helper computes of that
    probe.py          a worker's part in an audit
    state.py          finds state that each micro-batch advances
    findings.py       keeps what both have found, and undoes the steps that it affects
    statistics.py     the running statistics of batch norm
"""
