"""What spares a user the tuning: the automatic mode, its outlook, and a watchdog. Pure, so simulated and real runs share it."""
