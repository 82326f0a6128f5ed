"""Supervises training: detects divergence, rolls an automatic run back, and tells the user what speed to expect.

- `choice` has `Automatic`, the default method.
- `watchdog` detects divergence, and tracks the best model to go back to.
- `pilot` decides on a rollback, and explains a divergence to the user.
- `outlook` forecasts the throughput of whole steps (local SGD), and names its bottleneck.

Nothing here does I/O, so simulated and real runs share this code.
"""
