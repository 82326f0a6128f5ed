"""Shared steps at the host. These are parts of its state machine, and have no I/O.

handler.py  handles their frames, and moves workers out of the method's server and back
roles.py    who leads and who helps; passes jobs and gradients on
relay.py    passes the main worker's moves on
"""
