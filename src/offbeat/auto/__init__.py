"""What spares a user the tuning: the choice of a method, and a watchdog. Pure, so simulated and real runs share it."""
