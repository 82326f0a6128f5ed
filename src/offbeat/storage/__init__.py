"""The formats in which a run saves its state, so that it can resume after a stop, a crash or a takeover.

A run can have two saved states. The host's *snapshot* has its model and the run's accounts. With shared steps, the main
worker also writes *checkpoints*, which add its optimizer and its script's state. Only a checkpoint lets the run
continue exactly, but it may be older than the host's model.

    container     the file format of both: written completely or not at all, and checked by a hash
    snapshot      writes and reads snapshots, and their outlines, which checkpoints contain and guests receive
    checkpoint    writes and reads checkpoints
    lineage       to which checkpoints a run may go back, and what that costs
    migrations/   upgrades what earlier releases have stored, for these files and all others

`run_folder` says which files a run has, and writes them in these formats. What a release has stored must open in all
later ones, so a stored key never changes without a migration.
"""
