"""Upgrades what earlier releases have stored. This is the only code that knows their formats.

    snapshots      snapshots, guests' copies, and the outlines in checkpoints
    checkpoints    the main worker's checkpoints
    traces         ``trace.jsonl``
    comparisons    ``comparison.json``, and the runs of studies
    unnumbered     what has no format number: frozen tensors, optimizer states, a script's data state, a method's text

In the module of a numbered format, ``upgrade_N`` takes the content of format N and returns that of format N + 1,
without I/O and without changing its argument. A reader calls ``upgraded``, which runs the chain. No stored file is
rewritten.

Three readers of old data need live objects, and so are elsewhere: `Numbered` needs the length of a loader, `WordSum` a
worker's tensors, and the integrations read their libraries' own checkpoints.
"""
