"""Makes Lightning's ``Trainer`` a worker. `strategy` explains how."""

from .strategy import OffbeatStrategy

__all__ = ["OffbeatStrategy"]
