"""Hugging Face's ``Trainer`` as a worker. `trainer` explains how."""

from .trainer import distribute

__all__ = ["distribute"]
