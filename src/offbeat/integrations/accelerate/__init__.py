"""Makes a script for accelerate a worker. `accelerator` explains how to use it, and `training` how it works."""

from .accelerator import Accelerator

__all__ = ["Accelerator"]
