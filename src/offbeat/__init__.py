"""offbeat trains one PyTorch model on several unequal PCs, and simulates asynchronous, gossip and local SGD methods.

import offbeat as ob

run = ob.simulate(ob.methods.DanaZero(lr=0.05), ob.tasks.Digits(), ob.Cluster(workers=32), gradients=4000)
print(run.summary())
"""

import atexit

import lazy_loader

from . import methods
from ._base.last_words import leave_last_words

__version__ = "0.13.0"

atexit.register(leave_last_words)

# A name of ``__init__.pyi`` is imported at its first use. So a command starts without torch, which takes seconds to import,
# and a worker loads no simulator, task or other method.
__getattr__, __dir__, _names = lazy_loader.attach_stub(__name__, __file__)
__all__ = [name for name in _names if name not in ("ray", *methods.__all__)]  # ``ob.DanaZero`` is only a short form
