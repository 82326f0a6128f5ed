"""Copies gradients from a GPU to main memory on a side stream, while the backward pass computes the next ones."""

from __future__ import annotations

import os
from functools import partial
from typing import Any

import torch
from torch import Tensor

from ..log import WORKER
from .parameters import Parameters

VARIABLE = "OFFBEAT_EARLY_COPY"
MAX_MISSES = 3
"""Steps in a row whose gradients were changed after their copy. After so many, nothing is copied early any longer."""


def wanted() -> bool:
    """Whether the environment asks for early copies. Raises ``ValueError`` for another value than 0 or 1."""
    text = os.environ.get(VARIABLE, "")
    if text not in ("", "0", "1"):
        raise ValueError(f"{VARIABLE} = {text!r}: must be 0 or 1")
    return text == "1"


class EarlyCopy:
    """Starts to copy the gradient of each of the parameters ``flat`` as soon as autograd has accumulated it.

    A script may still change gradients afterwards, for example by clipping. So what was copied is also kept on the
    device, where `finish` compares it with the final gradient. This takes the memory of one more vector [d].
    """

    def __init__(self, flat: Parameters) -> None:
        self.flat, self.device = flat, flat.held.device
        self.streams: Any = torch.get_device_module(self.device)
        self.side = self.streams.Stream(self.device)
        self.copied = torch.empty_like(flat.held)
        self.sources, self.targets = flat.parts(self.copied), list[Tensor]()
        self.target: Tensor | None = None
        self.started: set[int] = set()  # parameters whose gradients were copied since the last step
        self.misses, self.in_backward = 0, False
        self.hooks = [
            p.register_post_accumulate_grad_hook(partial(self._on_gradient, k))  # type: ignore[no-untyped-call]
            for k, p in enumerate(flat.tensors)
        ]

    def aim(self, target: Tensor | None) -> None:
        """Copy the next gradients into ``target`` [d], in pinned main memory; None: into memory of its own."""
        self.side.synchronize()
        if target is None:
            target = torch.empty_like(self.copied, device="cpu", pin_memory=self.copied.is_cuda)
        self.target, self.targets = target, self.flat.parts(target)
        self.started.clear()

    def finish(self, g: Tensor) -> Tensor:
        """The final gradient ``g`` [d] in main memory, if that is what was copied. Otherwise ``g`` itself."""
        if self.target is None:
            return g
        if len(self.started) < len(self.sources):  # some parameters have no part in the loss
            for k, part in enumerate(self.flat.parts(g)):
                if k not in self.started:
                    self._copy(k, part)
        self.started.clear()
        unchanged = torch.equal(g, self.copied)
        self.side.synchronize()
        self.misses, self.in_backward = 0 if unchanged else self.misses + 1, False
        if unchanged:
            return self.target
        if self.misses == MAX_MISSES:
            WORKER.warning(
                f"{VARIABLE} is off from now on: the script clips, scales or sets gradients after backward()"
            )
            self.close()
        return g

    def close(self) -> None:
        """Copy nothing any longer, and free the memory."""
        self.side.synchronize()
        for hook in self.hooks:
            hook.remove()
        self.hooks, self.target, self.sources, self.targets, self.copied = [], None, [], [], self.copied.new_empty(0)

    def _on_gradient(self, k: int, p: Tensor) -> None:
        if self.target is not None and p.grad is not None and p.grad.layout is torch.strided:
            self._copy(k, p.grad.detach())
            if not self.in_backward:
                self.in_backward = True
                torch.autograd.Variable._execution_engine.queue_callback(self._after_backward)

    def _after_backward(self) -> None:
        """Let later work of the device wait for the copies, because it may use their memory."""
        self.in_backward = False
        self.streams.current_stream(self.device).wait_stream(self.side)

    def _copy(self, k: int, gradient: Tensor) -> None:
        self.sources[k].copy_(gradient)
        self.side.wait_stream(self.streams.current_stream(self.device))
        with self.streams.stream(self.side):
            self.targets[k].copy_(self.sources[k], non_blocking=True)
        self.started.add(k)
