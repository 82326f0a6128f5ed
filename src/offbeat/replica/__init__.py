"""Turns a script's own training loop into a worker of a run.

The script keeps its model, optimizer, loader and scheduler, so that the libraries around it continue to work. It
creates a `replica.Replica`, which joins the run, and each call of its ``step`` advances the method's loop until that
needs the next gradient. `Replica` is a facade. Behind it, `manager.ReplicaManager` owns the parts that are described
below. The Trainers in `integrations` keep their own loops, and call those parts directly.

**The model.** Parameters stay the module's own tensors. Views of one vector would save a copy, but libraries that save
models mistake them for tied weights. `model_sync` writes one of two things into them: the worker's own parameters, or
the *global model*, which the manual calls the run's current model. It also compares them before each step, because not
every write increases a tensor's version counter. The method then adopts the script's change or refuses it.
`weights_state` knows at any time whether the tensors hold the result of training, and nothing else is sent.

Frozen parameters and buffers come from the first worker, or scripts without a seed would train different models.
Workers compare digests, so identical pretrained weights never travel. A worker looks for changes to these tensors only
when it leaves, because a check in every step would be slow. Such changes are lost if the worker is killed.

**The optimizer** (`optim`). If the method's workers take the steps, the optimizer becomes the method's update rule
(`UserRule`). That rule has side effects and cannot be simulated. If the server takes the steps, only the optimizer's
settings are sent there. Exchanges never happen inside ``optimizer.step()``: a ``GradScaler`` may skip that call, and
the other workers would wait. An optimizer's state is too large to keep in the run. A worker that is stopped writes it
to its own disk (`worker_files`), and one that has crashed warms up instead (`adjustment`).

**The data** (`data`). The host leases minibatches to whichever worker is free, because fixed shares would make fast
workers wait and would lose a dead worker's data. Leases travel with messages that are sent anyway. They are numbered
within a pass, so a ``break`` does not lengthen the next one. The items of a stream are leased in the same way.
Workers compare 16 examples of each dataset. Each reads them twice and uses the difference as its
tolerance, since a digest would mistake augmentation or rounding for different data. If it is unclear whether the script
has skipped a minibatch, it counts as used, so that nothing is trained twice. The worker's `LeaseBook` has the only
record of each minibatch. One that has become void while a loader read ahead never reaches the script.

**Schedules.** A registered scheduler gets a subclass whose ``step`` follows the run's position. A wrapper would force
the script to use another object, and an instance attribute would end up in ``state_dict()``. A learning rate that the
script sets itself spreads to all workers. No worker owns it, because an owner could die.

**Counters and values.** The run's step number is the place of a minibatch among all leases, so it needs no message.
Intervals, sums and registered objects go through the host's notes and grants. Only a sum waits for other workers.

**The end.** `exit` makes the worker leave however its script ends. Only the script knows which pass is its last, so it
calls ``finish`` to get the final model, which arrives over a second connection (`departure`). For the files of a
transformers model, the worker records how transformers would save it, and the host repeats those steps without
importing the library.
"""
