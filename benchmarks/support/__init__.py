"""What the benchmarks share: jobs, emulated machines, rivals, and records of results."""
