"""Benchmarks: each module with a function ``run() -> list[Row]`` answers one question."""

from pathlib import Path

# Commands and scripts for earlier releases name the supporting modules without their folder, as in `benchmarks.jobs`.
__path__.append(str(Path(__file__).parent / "support"))
