"""Makes Hugging Face's ``Trainer`` a worker. `trainer` explains how."""

from .trainer import distribute

__all__ = ["distribute"]
