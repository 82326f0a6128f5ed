"""`OwnModel`: the parameters that a process has when it joins a run."""

import torch
from torch import Tensor

from ...kernels.home import Home
from ..protocol.wire.framing import DTYPES


class OwnModel:
    """The parameters with which a process joins a run: a vector [d], or the `Home` of a script's own tensors.

    No copy of a script's tensors is kept. So if the host has lost the run, it begins anew at a worker's current
    parameters.
    """

    def __init__(self, source: Tensor | Home) -> None:
        if source.dtype not in DTYPES:
            raise ValueError(
                f"the model has the dtype {source.dtype}: a real run supports {', '.join(map(str, DTYPES))}"
            )
        self.source, self.dtype = source, source.dtype
        self.size = len(self.read())
        self.home = source if isinstance(source, Home) else None
        """Where a reply may be written directly."""
        self.state_device: torch.device | None = None if isinstance(source, Home) else source.device
        """Where the vectors of the worker's state are; None: in blocks."""

    @property
    def device(self) -> torch.device:
        """The device on which the worker computes."""
        return self.source.tensor(0).device if isinstance(self.source, Home) else self.source.device

    def read(self) -> Tensor:
        """The parameters. [size]"""
        return self.source.lend() if isinstance(self.source, Home) else self.source
