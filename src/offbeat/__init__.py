"""offbeat trains one PyTorch model on several unequal PCs, and simulates asynchronous, gossip and local SGD methods.

import offbeat as ob

run = ob.simulate(ob.methods.DanaZero(lr=0.05), ob.tasks.Digits(), ob.Cluster(workers=32), gradients=4000)
print(run.summary())
"""

import atexit
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ._base.last_words import leave_last_words
from .core.lazy import homes

__version__ = "0.12.0"

atexit.register(leave_last_words)

if TYPE_CHECKING:
    from .api import *  # noqa: F403
    from .api import __all__ as __all__
    from .methods import *  # noqa: F403
else:

    def __getattr__(name: str) -> Any:
        """Import the public names at the first use of one. They need torch, which takes seconds to import.

        Those that a worker uses come one by one, so that it loads no simulator, task or other method. The classes of
        `offbeat.methods` are also available directly, such as ``ob.DanaZero``.
        """
        if name.startswith("__") and name != "__all__":
            raise AttributeError(f"module 'offbeat' has no attribute {name!r}")
        if find_spec(f".{name}", __name__) is not None:  # a module: ``from . import`` calls this first
            return import_module(f".{name}", __name__)
        import_module(".names", __name__)  # for `methods.find`, which knows only imported methods of other folders
        folder = Path(__file__).parent
        if name in homes(folder / "methods" / "__init__.pyi"):
            return getattr(import_module(".methods", __name__), name)
        home = homes(folder / "api.py").get(name)
        if home and not home.startswith((".simulator", ".tasks", ".experiment")):
            return globals().setdefault(name, getattr(import_module(home, __name__), name))
        api = import_module(".api", __name__)
        globals().update({public: getattr(api, public) for public in api.__all__}, __all__=api.__all__)
        of_methods = api.methods.__all__  # which imports them
        if name in globals():
            return globals()[name]
        if name in of_methods:
            return getattr(api.methods, name)
        raise AttributeError(f"module 'offbeat' has no attribute {name!r}")

    def __dir__() -> list[str]:
        api = import_module(".api", __name__)
        return sorted({*globals(), *api.__all__, *api.methods.__all__})
