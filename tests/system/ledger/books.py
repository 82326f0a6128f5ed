"""Audits a run of `training.Script` by the files that the run and its scripts have written."""

import json
from pathlib import Path

import torch

import offbeat as ob

from .accounts import ORIGIN, SIZE, STRIDE
from .audit import Audit, Step, messages_of
from .plan import Plan

DRIFT = 0.2
"""How far weights in half precision may be from their twins on average, in units of their last place."""


class Books:
    """The run of ``plan`` in ``folder``/run, whose scripts have their notes in ``folder``."""

    def __init__(self, plan: Plan, folder: Path) -> None:
        self.plan, self.dropped, steps = plan, set[int](), {}
        for worker in range(plan.workers):
            file = folder / f"steps-{worker}"
            for line in file.read_text().splitlines() if file.exists() else ():
                minibatch, length, is_edit = json.loads(line)
                if length is None:
                    self.dropped.add(minibatch)
                else:
                    steps[worker, minibatch] = Step(length, is_edit)
        x = torch.cat([t.double() for t in torch.load(folder / "run" / "model.pt").values()])
        unit = torch.finfo(plan.torch_dtype).eps
        self.x = (x - ORIGIN) / unit if plan.is_fine else x
        # a worker that is not sure of its model leaves with what a codec has held back
        entries, may_cut = ob.Trace.read(folder / "run" / "trace.jsonl").entries(), bool(plan.accidents)
        rounding = max(1e-9, 1e-6 / unit if plan.is_fine else 8 * unit if unit > 1e-6 else 1000 * unit)
        messages = messages_of(entries, plan.is_lossy, may_cut)
        self.audit = Audit(self.x[-SIZE:], messages, steps, plan.moving, plan.is_lossy, rounding)

    def violations(self, is_complete: bool = True) -> list[str]:
        """What is wrong with the ledger. Unless the run ``is_complete``, it may lack minibatches."""
        found, counted = self.audit.violations(), self.audit.counted
        if is_complete and (missing := sorted(set(range(self.plan.minibatches)) - set(counted) - self.dropped)):
            found.append(f"the run has ended without the minibatches {missing}")
        if self.plan.is_fine and len(moved := [i for i in counted if i < self.plan.moving]) >= 20:
            narrow, twin = self.x.view(2, -1, STRIDE)[:, :, moved].mean((1, 2)).tolist()
            if abs(narrow - twin) > DRIFT:
                found.append(f"weights in {self.plan.dtype} have moved by {narrow:.2f}, and in float32 by {twin:.2f}")
        return found
