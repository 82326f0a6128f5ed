"""Lightning's ``Trainer`` as a worker. `strategy` explains how."""

from .strategy import OffbeatStrategy

__all__ = ["OffbeatStrategy"]
