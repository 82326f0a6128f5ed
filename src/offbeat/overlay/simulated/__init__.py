"""Keeps the simulated runs of a script independent: each sees the user's files as they were, and changes none of them.

    journal.py     what the command tells the processes of a run, and what those tell each other and the command
    view.py        `RunOverlay`: the user's files, with all that the run has changed in front of them
    calls.py       leads a process's calls through it, including those that only a run needs
    guard.py       stops a run before Python or another program bypasses the overlay
    landlock.py    lets Linux deny the writes that remain, which are those of native code
    publishing.py  keeps a run from uploading anything
    start.py       puts all this in place, before the first line of each Python process of the run

The command's side is `experiment.script_files`.
"""
