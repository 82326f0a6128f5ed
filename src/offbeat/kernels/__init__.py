"""Runs a method's pure handlers on a large model: compiled, and with only a few MB of memory beyond their states.

A pure handler returns new vectors. With ordinary tensors, each operation would need the memory of a whole model. So a
model with more than 2^20 parameters, or one on an accelerator or in half precision, is kept in *blocks* of 2^18
elements. With a named method, small models on the CPU keep ordinary tensors, because every operation on blocks costs
time in Python.

**Lazy vectors.** A handler is called once, with `vector.Vector` objects that look like tensors. They record elementwise
operations, slices and concatenations instead of computing them. The engine then evaluates all results together, a
few blocks at a time. A `blocks.Block` never changes, and drops its inputs once it is computed. Reference counting
therefore hands the memory of the old state to the new one, while a checkpoint or a reply that still needs the old state
keeps it alive. A forgotten reference costs memory, but never gives a wrong result. Calling the handler once per block
and overwriting the state would be simpler, but handlers that cut fragments or take norms cannot be called that way.

Any other operation copies its vector, so `TrimmedMean` needs several times the memory of a fragment.

**Kernels.** `batch` turns the formulas of some blocks into a list of calls, which `compiler` makes without the GIL.
Elementwise operations that follow each other become one loop (`fusion`). Codecs and sketches are recorded too
(`encoding`), and have kernels of their own (`codecs`). torch computes whatever has no kernel, and everything if the
compiler is missing. Results equal those of ordinary tensors bit for bit, except for the rounding of sums, and where
torch itself rounds differently on different processors.

**In the background.** One thread works through the formulas of an exchange (`background`), while the script trains or
connections are served. The script only copies its parameters out and adds a change to them (`home.Direct`).

**Borrowing the script's tensors.** `home.Home` presents parameters or gradients as a vector without copying them. This
is a *loan*: before the script changes the tensors, any blocks that are still referenced are copied. Between exchanges,
the model's parameters can thus be a field of the worker's state. With a script's optimizer, that requires the method to
declare ``in_place``. SGP, whose state is not the model, and methods whose peers change each other at any time keep a
copy.

**A visit to the server** (`visits`). The worker reads its gradient from the script's tensors while it sends it. The
server receives the whole message, and must know that the new state is finite before it gives up the old one. Interval
arithmetic (`bounds`) usually proves that. Otherwise the state is computed twice, since there is no room for a second
one. The reply reuses the gradient's memory (`pages`), leaves while later blocks are still being computed, and is
written straight into the worker's parameters.

**An average.** Peers send some blocks while they sum others. The parameters change only when the mean is complete, so a
group that loses a member can start again. Gradients are dropped before an exchange, and the mean is freed as soon as
all members have it.

**Devices and cores.** States are at least float32, and blocks are computed in main memory, because a GPU takes longer
to launch an operation on a block than to run it. A GPU only copies, checks and steps, in *pieces* of 64 blocks
(`devices`, `model.optimizer`). If all weights are bfloat16, so are the messages to and from a server. Idle cores
compute several blocks at once (`cores`). They split the work by whole blocks, because torch's own threads would change
the bits of sums.
"""

from . import encoding  # noqa: F401  (it registers the codecs for vectors)
