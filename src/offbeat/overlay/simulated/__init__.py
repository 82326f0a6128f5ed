"""Keeps the simulated runs of a script independent: each sees the user's files as they were, and changes none of them.

    view.py        `RunOverlay`, which shows the user's files with the run's changes on top, and its journal
    calls.py       redirects a process's file functions through that overlay
    guard.py       stops a run that would bypass the overlay or upload, and lets Linux deny the writes of native code
    start.py       installs all this before the first line of each Python process of the run

The command's side is `experiment.script_files`.
"""
