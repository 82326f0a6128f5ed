"""The automatic mode, its forecast and the watchdog. They do no I/O, so simulated and real runs share them."""
