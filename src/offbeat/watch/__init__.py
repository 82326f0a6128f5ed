"""Shows a run in progress on a live page, as Prometheus metrics and in trackers. It reads only the run's folder.

- `status` reads and writes the status file, and `follow` reads the trace as it grows.
- `view` sums the trace up in bounded memory.
- `web` serves the page and the metrics, and `feed` passes metrics to the trackers.
- `watcher` connects these parts, and can run in a separate process.

No module here imports torch.
"""
