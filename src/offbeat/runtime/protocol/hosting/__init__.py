"""The parts of a host's machines. They admit workers, follow their sessions, and check and record what they send."""
