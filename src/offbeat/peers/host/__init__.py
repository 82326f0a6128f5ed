"""The host's side of a run without a server. The `coordinator` decides who takes part, and `peer_models` has the
model."""
