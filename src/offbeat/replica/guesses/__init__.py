"""What offbeat infers about a script that does not say it. Add no guess without removing one.

skips.py           whether it has skipped a minibatch, or accumulates gradients by itself
own_checkpoint.py  whether it has resumed from a checkpoint of its own
own_count.py       a learning rate that follows its own count of steps
bystanders.py      metrics and a Fabric that take its worker for the only process

The last two refuse the run, unless the script has called `per_worker`.
"""
