"""The tests, in the folders of the package that they test; `system` has whole runs, and `project` the repository."""

from pathlib import Path

ROOT = Path(__file__).parents[1]
