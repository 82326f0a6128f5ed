"""What all parts need, and what knows nothing of training: logs, files, JSON, formats and the machine."""
