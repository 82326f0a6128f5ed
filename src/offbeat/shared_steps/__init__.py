"""Shared steps: the workers divide the micro-batches of each step, and only the main one has an optimizer.

The main worker owns the model. After each step it *publishes* its weight delta, which the host passes on to the other workers.
These are *helpers*. They get *jobs*: some micro-batches of the main worker's present step, with their data, for which
they return one gradient. A job grows while its helper computes. A helper holds nothing that the run could lose.
Both messages travel in pieces, while the workers compute.
A helper may also get an *early* job for the next step, which it computes at an estimate of that step's weights.

The decisions:

    plan.py        who would best compute which micro-batch
    cuts.py        where to cut a step that has too few of them
    weighing.py    what each part then counts
    claims.py      how much of that a helper gets at once, and how it asks for more
    outlook.py     when each worker will be free
    times.py       what the main worker has measured of workers and links
    measures.py    what follows from that for the next steps
    dealer.py      the main worker's decisions during a step
    safeguards.py  against a bad gradient, and against steps that are slower than alone
    open_step.py   where each micro-batch of a step is
    lag.py         whether helpers work one step ahead
    gaps.py        whether their early gradients are close enough
    helpers.py     which work a helper gets
    backoff.py     how long to wait before another try
    capacity.py    how large a micro-batch a helper can compute
    auditor.py     when a step is audited, and whose gradients count after that
    audits.py      whether a helper gets the gradients of the script alone, and if not, why
    review.py      what the main worker concludes between its steps, and what holds the run up
    choice.py      how much sharing gains, what limits it, and the notices about that

The messages:

    buckets.py     how a model is cut into pieces
    codecs.py      the format of a tile
    codings.py     the codecs that a step can choose from
    pieces.py      makes and reads one piece, on any device
    messages.py    what workers keep between pieces

None of these has a clock, a thread or a connection, so the simulator and the runtime use the same code. The rest carries
out their decisions, and `simulator.shared_steps` does that on a virtual clock:

    script/        in a training script, at the main worker and at a helper
    worker/        over a worker's connection
    host/          at the host
"""
