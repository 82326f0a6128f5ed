"""Shows a run while it goes on, as a live page, as metrics and in trackers. Reads only the run's folder.

`follow` reads files that grow, and `view` sums up the trace, with `curve` and `timeline`. `summary` makes the data of the
page and the metrics, and `web` serves them. `watcher` connects these parts with the trackers, and `background` starts it
in a process of its own. No module here imports torch.
"""
