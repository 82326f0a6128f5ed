"""What the files of a run have in common: the `container` of snapshots and checkpoints, and all `migrations`."""
