"""Shows a run in progress on a live page, as Prometheus metrics and in trackers. It reads only the run's folder.

`follow` reads files as they grow. `view` summarises the trace with `curve` and `timeline`, and `overview` stores that.
`summary` builds the data for the page and the metrics, and `web` serves them. `watcher` connects these parts to the
trackers, and `background` starts it in a separate process. No module here imports torch.
"""
