"""Real scripts on a few PCs of the simulated world, with drawn traits and drawn events. The oracle is the script alone.

`script` has the traits, `pcs` the machines with their launchers, `schedule` the events, and `oracle` the comparison.
``python -m tests.system.home SEED`` repeats one schedule and prints what happens.
"""
