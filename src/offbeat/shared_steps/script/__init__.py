"""Carries out shared steps inside a training script: see `Replica.share_steps`. `shared_steps` explains the terms.

All workers run the same script. Each has all micro-batches of a step, so that it can count their tokens, but its loop
over the step's `MicroBatches` yields only those that it is to compute. When that loop ends, the main worker has the
whole gradient, and a helper has sent its share. `Replica.step` then does nothing at a helper.

For both roles:

    steps.py          chooses the loop for the worker's role; start here
    micro_batches.py  what a script sees of a step, and how it drives that loop
    interface.py      what this package needs of a script
    evaluation.py     divides an evaluation among the workers
    auditing.py       sketches the gradients of an audit, and acts on findings
    state.py          finds state that each micro-batch changes, and merges the running statistics of batch norm
    cuts.py           where to cut a step with too few micro-batches, how to cut, and how to weigh the parts
    packing.py        serializes micro-batches

For the main worker:

    leader.py         its loop
    cutter.py         decides whether to cut a step's micro-batches
    inputs.py         gets micro-batches to the helpers, also those of the following step

For a helper:

    helper.py         its loop
    job.py            the passes of one job, and the sending of its gradient
    arrivals.py       makes the script wait for each weight only when it first uses it
"""
