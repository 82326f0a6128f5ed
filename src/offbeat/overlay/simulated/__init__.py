"""Keeps the simulated runs of a script independent: each sees the user's files as they were, and changes none of them.

    journal.py     the settings that the command gives a run, and the notes that the run's processes write about files
    view.py        `RunOverlay`, which shows the user's files with the run's changes on top
    calls.py       redirects a process's file functions through that overlay
    guard.py       stops a run that would bypass the overlay, and lets Linux deny the writes of native code
    publishing.py  keeps a run from uploading anything
    start.py       installs all this before the first line of each Python process of the run

The command's side is `experiment.script_files`.
"""
