"""The files that runs store, and how those of earlier releases are read."""
