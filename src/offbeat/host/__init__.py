"""The process that workers join. It puts a run together from the runtime, one of the modes, and the run's folder.

host.py         `Host`: runs the run's `HostState` on a network; begin here
modes.py        which mode a method gets; the automatic mode, which joins whole and shared steps
recovery.py     makes the state: for a new run, a resumed one, and one that goes back to an earlier model
persistence.py  writes snapshots, and passes checkpoints on to guests
recording.py    writes the trace, and keeps the notices for the terminals
ending.py       stops the process, writes the result, judges and evaluates it
reception.py    receives the machines that join by an invitation
"""
