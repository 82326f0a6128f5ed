"""Shared steps in a script: `Replica.share_steps`. `shared_steps` has the decisions, and explains the terms.

All workers run the same loop, and have all micro-batches of a step, so that each can count its tokens. The loop over a
step's `MicroBatches` yields only the worker's own. When it ends, the main worker has the whole gradient, and a helper
has sent its part. `Replica.step` then does nothing at a helper.

    micro_batches.py  what a script sees
    steps.py          a worker's role, from pass to pass
    leader.py         a step at the main worker
    early.py          its jobs for the step after that
    helper.py         a step at a helper
    inputs.py         how the main worker's micro-batches reach it
    packing.py        their bytes
    checksums.py      their checksums, for a helper that loads its own
    helped_pass.py    the helper's side of both
    arrivals.py       lets its forward pass begin while the weights arrive
    after_step.py     gives its script the weights after the step, if that reads them
    awaited.py        how both wait for a weight
    backward.py       lets its gradient leave during the backward pass
    watchers.py       what follows the script through its micro-batches:
    probe.py          a worker's part in an audit
    state.py          finds state that each micro-batch advances
    statistics.py     the running statistics of batch norm
"""
