"""Utilities that know nothing about training: logs, files, stored formats, child processes and facts about this PC.

Most of what differs between Linux, macOS and Windows is hidden here. Some of these modules are imported at the start of
every process of a run, before the user's script, so they must stay quick to import. Only `provenance` imports torch.
"""
