"""A script for accelerate as a worker. `accelerator` explains how."""

from .accelerator import Accelerator

__all__ = ["Accelerator"]
