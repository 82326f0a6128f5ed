"""Starts, watches and restarts the processes of a run on one machine, and manages the run's folder.

`supervisor.Supervisor` makes all decisions. It is a state machine without processes or a clock, so tests can cover rare
orders of `events`. `local_run` carries out its decisions, with one of the `processes` for each server and worker.
torchrun only starts the ranks of one worker, because it stops all processes when one dies. To save time, the first
server's process is started before its command is known (`head_start`).

A process is asked to stop by a message, and ends with the launcher (`_base.children`). It prints to a pipe or a
pseudo-terminal, so a full disk does not end it. A virtual `terminal` turns that output into lines and progress bars.
Signal handlers only set a flag, because taking a lock or printing could deadlock. A server that still has a thread
inside torch ends with ``os._exit``, because Python's shutdown would abort it.

On a cluster, the scheduler restarts processes, and rank 0 starts the host (`hosting`). Folder and port follow from the
job's name, so a requeued job resumes its run and two jobs do not mix. Processes that cannot find each other raise an
error instead of each training its own model. Batch systems signal all processes at once, so a host that gets SIGTERM
lets its workers finish a step. The host outlives the process that started it.

``offbeat join`` is the same launcher, with a connection to the host in place of the server's process (`guest`). An
invitation has the host's addresses, because broadcasts do not cross routers, VPNs or WSL, and the secret has to be
passed on by hand anyway. A guest searches its network only for a host that has moved. No script is ever sent, so an
invitation cannot make a machine run code.
"""
