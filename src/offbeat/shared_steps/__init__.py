"""Shared steps: data parallel training in which the workers divide the micro-batches of each optimizer step.

Only the main worker has an optimizer, and it owns the model. The other workers are *helpers*. A helper gets a *job*,
which is some micro-batches of the present step with their data, and returns one gradient for them. The job can grow
while the helper computes. After each step, the main worker *publishes* the weight delta, and the host passes it on to
the helpers. Gradients and weight deltas travel in pieces while the workers compute. A helper holds nothing that the run
could lose, so it may leave at any time.

A helper may also get an *early* job for the next step, which it computes at an estimate of that step's weights.

These modules make the decisions:

    dealer.py       what the main worker does next during a step; start here
    planner.py      makes the jobs that the dealer gives out
    plan.py         finds the fastest split of micro-batches, and how much of its share a helper gets at once
    bookkeeping.py  the dealer's records of its helpers, their jobs and the unfinished steps
    times.py        statistics of measured computing and transfer times
    measures.py     predicts speeds, the best quantization and the bottleneck from those
    lag.py          whether helpers work one step ahead
    auditor.py      when to compare a helper's gradients with the main worker's, how, and whose count afterwards
    review.py       the figures for the trace, and the notices about what holds the run up
    choice.py       predicts the speed-up, and words the notices about it
    backoff.py      how long to wait before trying something again

These define the messages:

    buckets.py      divides a model into buckets, each of which travels as one piece
    pieces.py       the byte format of one piece, its coding on any device, and the codecs that a step can use
    messages.py     the model-sized vectors that workers keep between messages

None of them has a clock, a thread or a connection, so the simulator and real runs use the same code. The subpackages
carry the decisions out, and `simulator.shared_steps` does so on a virtual clock:

    script/         inside a training script, at the main worker and at a helper
    worker/         over a worker's connection
    host/           at the host
"""
