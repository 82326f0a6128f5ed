"""Time limits and exit statuses for the end of servers, workers and launchers."""

import math
import os
import signal

GRACE = 10.0
"""The default of `grace`."""
SAME_SIGNAL = 1.0
"""Seconds within which several signals count as one. A process may get a signal twice: from the scheduler, which
signals all processes of a job, and from its launcher."""
SIGNAL_SKEW = 2.0
"""Seconds by which a scheduler's signal may reach a worker later than its host."""
LEAVING = 20.0
"""Seconds that workers have to finish a step and leave when their host is stopped."""
INCOMPLETE = 4
"""The exit status of a server whose scripts have ended before the run was complete. A restart would not cure that.
It has written its files."""


def grace() -> float:
    """Seconds in which a worker that is asked to stop can finish its step and leave: ``OFFBEAT_GRACE``.

    Raises ``ValueError`` if that is no number above 0.
    """
    text = os.environ.get("OFFBEAT_GRACE", "")
    try:
        seconds = float(text) if text else GRACE
    except ValueError:
        seconds = math.nan
    if not 0 < seconds < math.inf:
        raise ValueError(f"OFFBEAT_GRACE = {text!r}: must be a number of seconds above 0")
    return seconds


def stop_status() -> int:
    """The exit status of a worker or a server that SIGTERM stops before the end of the run: ``OFFBEAT_STOP_STATUS``.

    Its default is 0, by which a batch script of SLURM tells a time limit from a failure. Kubernetes would take that for
    the end of the pod's work, and never replace it, so there the default is that of a process which SIGTERM has killed.
    Raises ``ValueError`` if the variable is no exit status.
    """
    if text := os.environ.get("OFFBEAT_STOP_STATUS", ""):
        if not text.isdecimal() or int(text) > 255:
            raise ValueError(f"OFFBEAT_STOP_STATUS = {text!r}: must be a whole number from 0 to 255")
        return int(text)
    is_pod = "KUBERNETES_SERVICE_HOST" in os.environ and "SLURM_JOB_ID" not in os.environ
    return 128 + signal.SIGTERM if is_pod else 0
