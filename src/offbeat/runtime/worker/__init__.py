"""A worker's process: how it joins a run, and the drivers that run a method's loop in it."""
