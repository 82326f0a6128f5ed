"""Utilities that do not depend on training: logs, files, JSON, formats and the machine."""
