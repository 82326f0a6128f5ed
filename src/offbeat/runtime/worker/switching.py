"""`Switching`: the driver of a worker whose run may go on with a method of another kind, as an automatic run does."""

from __future__ import annotations

import gc
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Any, TypeVar

from torch import Tensor

from ...kernels import heap, pages
from ..protocol.admission import OtherKind
from ..rendezvous import Rendezvous
from .driver import Driver

T = TypeVar("T")
REPEATED = ("draw", "request_leases", "master", "offer_initial", "leave")
"""The functions of a driver, beside `Driver.step`, in which it may join again."""


class Switching:
    """Stands for the `Driver` that ``enter`` returns. If that cannot join again, because the run's method is of another
    kind now, a new one takes its place. To the script this is one more incarnation of the same worker."""

    _enter: Callable[[Rendezvous], Driver]
    _run: Rendezvous
    _driver: Driver

    def __init__(self, enter: Callable[[Rendezvous], Driver], run: Rendezvous) -> None:
        vars(self).update(_enter=enter, _run=run)
        vars(self)["_driver"] = self._entered(run)

    def __getattr__(self, name: str) -> Any:
        if name in REPEATED:
            return lambda *args, **kwargs: self._repeated(lambda: getattr(self._driver, name)(*args, **kwargs))
        return getattr(self._driver, name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._driver, name, value)

    def step(self, g: Tensor, loss: float) -> None:
        """`Driver.step`. The gradient is lost with the old incarnation, and its minibatch goes back to the run."""
        with suppress(OtherKind):
            self._driver.step(g, loss)
            return
        self._switch()

    def _repeated(self, call: Callable[[], T]) -> T:
        while True:
            with suppress(OtherKind):
                return call()
            self._switch()

    def _entered(self, run: Rendezvous) -> Driver:
        try:
            return self._enter(run)
        except OtherKind:  # the method has changed just now
            return self._enter(run)

    def _switch(self) -> None:
        new = self._entered(replace(self._run, worker=self._driver.terms.worker))
        new.succeed(self._driver)
        vars(self)["_driver"] = new
        gc.collect()  # the old driver's state has vectors of the model's size, and is in cycles
        pages.trim()
        heap.trim()
