"""`OwnStateFile`: what a peer that is stopped at the end of a round keeps of its state on its own machine.

That is the momentum of the method's rule, and with gossip the peer's model. A coordinator that kept these would need
memory for each worker.
"""

import logging
import shutil
from pathlib import Path
from typing import Any

import torch

from ...core.founding import Named, own_part, with_tensors
from ...core.method import Method
from ...kernels.vector import dense, in_blocks
from ...runtime.protocol.wire.common_state import detached
from ...storage import snapshot

FOLDER = "state"
"""The folder of an `OwnStateFile`, in that of the worker. The file has the format of a snapshot, and the number of the
peer's incarnation.
"""


class OwnStateFile:
    """Keeps the part of a peer's state that no other peer has, when it is stopped at the end of a round.

    That is the momentum of the method's rule, and with gossip the peer's model. It is written into the worker's own
    ``folder``, because a coordinator that kept it would need memory for each worker. A fault of the file does not end
    the worker: the log says what is lost.
    """

    def __init__(self, folder: Path, log: logging.Logger) -> None:
        self.folder, self._log = folder / FOLDER, log

    def write(self, incarnation: int, method: Method, w: Any) -> None:
        """Keep the `own_part` of the state ``w``, in place of that of any earlier incarnation."""
        self.remove()
        if not _matters(tensors := own_part(method, w)):
            return
        places = {id(t): name for name, t in tensors.items()}  # a tensor with several places is written once
        content = {
            "tensors": detached({name: tensors[name] for name in places.values()}),
            "places": {name: places[id(t)] for name, t in tensors.items()},
        }
        try:
            snapshot.write(self.folder, incarnation, content)
        except OSError as error:
            self._log.warning(f"{self.folder} cannot be written ({error}): a resumed run will not be exact")

    def restore(self, incarnation: int, method: Method, w: Any, device: torch.device | None) -> Any:
        """Return the first state ``w`` of a resumed peer, with what its earlier ``incarnation`` has written."""
        if not _matters(own_part(method, w)):
            return w
        path = snapshot.path_of(self.folder, incarnation)
        try:
            content = snapshot.read_as_written(path)
        except (OSError, ValueError) as error:
            problem = "is missing" if isinstance(error, FileNotFoundError) else f"cannot be read ({error})"
            self._log.warning(f"{path} {problem}: this worker begins at the run's model, without its own momentum")
            return w
        tensors = content["tensors"]
        tensors = in_blocks(tensors) if device is None else {name: dense(t, device) for name, t in tensors.items()}
        return with_tensors(w, {name: tensors[place] for name, place in content["places"].items()})

    def remove(self) -> None:
        shutil.rmtree(self.folder, ignore_errors=True)


def _matters(own: Named) -> bool:
    """A script's optimizer has its own file, and leaves only counters here."""
    return any(t.dim() for t in own.values())
