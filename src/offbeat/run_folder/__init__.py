"""When a run saves, and where it continues after a stop, a crash or a takeover.

A run can have two saved states. The host's *snapshot* has its model and the run's accounts. With shared steps, the main
worker also writes *checkpoints*, which add its optimizer and its script's state. Only a checkpoint lets the run continue
exactly, but it may be older than the host's model.

Two modules hold the policy, and have no I/O:

- `schedule` says when anything is saved.
- `restore_point` says how far a run goes back to its checkpoint.

The others carry it out:

- `file` has the format of checkpoints. `replica.checkpoints` writes and restores them in the main worker's script.
- `line` is the host's account of the checkpoints to which the run may go back, and `store` reads them for the host.
- `transport` paces them to the guests. There `run_copy` makes snapshots, and `copy_writer` writes both to the disk.
"""
