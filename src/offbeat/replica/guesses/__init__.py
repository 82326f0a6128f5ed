"""What offbeat infers about a script that does not say it. Add no guess without removing one.

    skips.py         whether it has skipped a minibatch, or accumulates gradients by itself
    own_progress.py  whether it has resumed from a checkpoint of its own, and whether its learning rate follows its own
                     count of steps
    bystanders.py    whether it has metrics or a Fabric that take its worker for the only process

The guesses about the learning rate, metrics and Fabric refuse the run, unless the script has called `per_worker`.
"""
