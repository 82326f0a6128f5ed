"""Supervises training: detects divergence, rolls an automatic run back, and tells the user what speed to expect.

- `choice` has `Automatic`, the default method.
- `divergence` detects a divergence, decides on a rollback to the best model, and explains it to the user.
- `outlook` forecasts the throughput of whole steps (local SGD), and names its bottleneck.

Nothing here does I/O, so simulated and real runs share this code.
"""
