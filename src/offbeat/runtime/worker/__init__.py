"""The worker's side of a run, as far as all modes have it in common.

Begin with `driver`: a `Driver` is the object through which a training loop takes part in a run. Each mode has a
subclass, and `entry.enter` chooses one.

    driver          the interface of a worker, and what it does after faults
    lease_book      which minibatches the worker holds, and how far each has come
    reports         what it tells the host about its steps, and what the host tells it about the run
    run_notes       small values that the host keeps for all workers
    host_link       its connection to a host
    dialing         how it connects and is admitted, and how it fetches the run's result after it has left
    describe        how it describes its model to the host; `gpus` describes its devices
    frozen          its frozen parameters and buffers, which must equal the run's
    fingerprints    how two workers find out whether they have the same data
    ranks           a worker that consists of several processes, under DDP or FSDP
    run_copy        the snapshot that a guest keeps, so that it can take the run over

An *incarnation* is one stay of a worker in the run. If its connection is lost, the worker joins again as a new
incarnation, from the run's current model. The host leases the minibatches of its lost steps again.
"""
