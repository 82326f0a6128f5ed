"""The host's side of shared steps. These are parts of `AutomaticMode`, and do no I/O.

handler.py  handles their frames, and takes workers out of the method's server
roles.py    who leads and who helps; passes jobs, gradients and weight deltas on
"""
