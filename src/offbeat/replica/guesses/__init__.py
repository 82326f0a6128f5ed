"""What offbeat infers about a script that does not say it. Add no guess without removing one.

script_epoch.py  the epoch at which a restarted script continues, from its variables
skips.py         whether it has skipped a minibatch, or accumulates gradients by itself
own_count.py     a learning rate that follows its own count of steps
bystanders.py    metrics and a Fabric that take its worker for the only process

The last two refuse the run, unless the script has called `per_worker`.
"""
