"""Benchmarks: each module with a function ``run() -> list[Row]`` answers one question."""
