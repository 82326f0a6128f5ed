"""What audits need inside a script. `shared_steps.auditor` explains the idea.

At every worker, an `AuditProbe` seeds the audited passes and sketches their gradients. At the main worker, the
`FindingsKeeper` acts on the conclusions, and makes them outlast the process.
"""

import math
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from ...core.seeds import derive
from ...model.parameters import Parameters
from ...runtime.protocol.accounts.jobs import Audit, AuditResult, Sketches
from ...runtime.protocol.accounts.notes import FINDINGS, Findings
from ..auditor import PROOFS, Auditor
from .interface import Script
from .state import batch_norms

NUMBERS = 128
"""A sketch has at least this many, so that a distance is known to about a tenth."""
AT_ONCE = 1 << 22
"""The most numbers of a gradient that are converted to float32 at a time."""


class AuditProbe:
    """Makes the passes of an audit repeatable, and sketches their gradients.

    The script's thread calls `begin` and `end` around each pass. In between, the global random generators have the
    micro-batch's seed, and dropout may be off. If the audit has cuts, batch norm uses its running statistics. `end` and
    `close` undo all that, so the script afterwards draws the numbers that it would have drawn next.

    Args:
        audit: The audit's seed and options.
        model: The script's model.
        flat: Its parameters, whose gradients are sketched.
        scale: The loss scale of those gradients, which is divided out.
    """

    def __init__(self, audit: Audit, model: nn.Module, flat: Parameters, scale: float) -> None:
        self._audit = audit
        self._model = model
        self._flat = flat
        self._scale = scale
        self._devices = devices_in(flat)
        self._restorers: list[Callable[[], object]] = []  # of the random streams, and of dropout
        self._seeded: list[Tensor] = []  # torch's states
        self._index: int | None = None  # of the present pass
        self._before: Tensor | float = 0.0
        self._runs: list[Sketches] = []
        self._accumulated = 0.0
        self._is_random = False

    def begin(self, index: int, is_first: bool) -> None:
        """Before the micro-batch with this ``index``. Unless it ``is_first``, the model has the gradients of earlier
        ones."""
        if is_first or not self._runs:
            self._runs.append({})
        self._index, self._before = index, 0.0 if is_first else sketch(self._flat)
        self._restorers = seed_streams(derive(self._audit.seed, index), self._devices)
        if not self._audit.has_dropout:
            self._turn_off_dropout()
        if self._audit.cuts:
            self._fix_batch_norm()
        self._seeded = [get_state() for _, get_state, _ in _streams(self._devices)]

    def _turn_off_dropout(self) -> None:
        for module, name in _dropout_attributes(self._model):
            if self._audit.cuts or isinstance(module, nn.modules.dropout._DropoutNd):
                self._restorers.append(partial(setattr, module, name, getattr(module, name)))
                setattr(module, name, 0.0)

    def _fix_batch_norm(self) -> None:
        """Let it use its running statistics, so that no example depends on the others. A script may call ``train`` in
        each pass, so that takes a hook."""

        def fix(module: nn.Module, _: object) -> None:
            self._restorers.append(partial(setattr, module, "training", module.training))
            module.training = False

        for module in batch_norms(self._model):
            self._restorers.append(module.register_forward_pre_hook(fix).remove)

    def end(self, has_gradient: bool = True) -> None:
        """After the micro-batch's backward passes, sketch its gradient, unless that is done."""
        index, self._index = self._index, None
        if index is None:
            return
        states = (get_state() for _, get_state, _ in _streams(self._devices))
        self._is_random |= not all(map(torch.equal, states, self._seeded))
        self.close()
        if has_gradient:
            after = sketch(self._flat)
            self._accumulated = max(self._accumulated, float(after.norm().nan_to_num(math.inf, math.inf)) / self._scale)
            self._runs[-1][index] = ((after - self._before) / self._scale).tolist()

    def close(self) -> None:
        """Let the random streams go on from where they were."""
        while self._restorers:
            self._restorers.pop()()

    @property
    def last_sketch(self) -> list[float]:
        """The sketch of the last pass; empty if that had no gradient."""
        return next(reversed(self._runs[-1].values()), [])

    def finding(self) -> AuditResult:
        names = sorted(map(_name_of, self._devices)) or [torch.backends.cpu.get_cpu_capability()]
        dtypes = {p.dtype for p in self._model.parameters()}
        platform = ", ".join([*names, *sorted(map(str, dtypes)), torch.__version__])
        is_coarse = bool(self._devices) or any(dtype.itemsize < 4 for dtype in dtypes)
        details = is_coarse, torch.get_num_threads(), frozen_in(self._flat), self._accumulated
        return AuditResult(platform, self._is_random, self._runs, *details)


def is_steady(model: nn.Module) -> bool:
    """Whether an audit with cuts would find neither dropout to turn off nor batch norm to fix."""
    return not (batch_norms(model) or any(_dropout_attributes(model)))


def _dropout_attributes(model: nn.Module) -> Iterator[tuple[nn.Module, str]]:
    """Yield the module and the attribute's name for each dropout probability above 0.

    Outside of ``nn.Dropout``, as in attention and stochastic depth, they are recognized only by their names. So those
    are turned off only in passes whose gradients never count.
    """
    for module in model.modules():
        is_dropout = isinstance(module, nn.modules.dropout._DropoutNd)
        for name, value in list(vars(module).items()):
            if (name == "p" if is_dropout else "drop" in name) and isinstance(value, float) and 0 < value <= 1:
                yield module, name


def frozen_in(flat: Parameters) -> list[int]:
    return [k for k, p in enumerate(flat.tensors) if not p.requires_grad]


def devices_in(flat: Parameters) -> set[torch.device]:
    """Return the devices of the parameters, without the CPU."""
    return {p.device for p in flat.tensors} - {torch.device("cpu")}


def seed_streams(seed: int, devices: Iterable[torch.device]) -> list[Callable[[], object]]:
    """Seed Python's, NumPy's and torch's random streams, the latter on the CPU and on these ``devices``. Returns the
    functions that restore them."""
    restorers: list[Callable[[], object]] = [partial(random.setstate, random.getstate())]
    random.seed(seed)
    if (numpy := sys.modules.get("numpy")) is not None:
        restorers.append(partial(numpy.random.set_state, numpy.random.get_state()))
        numpy.random.seed(seed % (1 << 32))
    for device, get_state, set_state in _streams(devices):
        restorers.append(partial(set_state, get_state()))
        set_state(torch.Generator(device).manual_seed(seed).get_state())
    return restorers


def _streams(
    devices: Iterable[torch.device],
) -> list[tuple[torch.device, Callable[[], Tensor], Callable[[Tensor], None]]]:
    streams: list[Any] = [(torch.device("cpu"), torch.get_rng_state, torch.set_rng_state)]
    for device in devices:
        if device.type in ("cuda", "xpu", "mps"):
            module = getattr(torch, device.type)
            streams.append(
                (device, partial(module.get_rng_state, device), partial(module.set_rng_state, device=device))
            )
    return streams


def _name_of(device: torch.device) -> str:
    return str(getattr(torch, device.type).get_device_name(device)) if device.type in ("cuda", "xpu") else device.type


@torch.no_grad()
def sketch(flat: Parameters) -> Tensor:
    """Sums of each gradient under random signs of its rows and columns, as float64. They keep distances on average."""
    count, signs = len(flat.tensors), torch.Generator().manual_seed(0)
    width, parts = max(2, math.ceil(math.sqrt(NUMBERS / count))), []
    for k, p in enumerate(flat.tensors):
        rows = p.shape[0] if p.dim() > 1 and p.numel() else 1
        left, right = (
            2.0 * torch.randint(2, shape, generator=signs, device="cpu", dtype=torch.float32) - 1
            for shape in ((width, rows), (p.numel() // rows, width))
        )
        part = torch.zeros(width, width, dtype=torch.float32, device=p.device)
        if (gradient := flat.gradients_of(range(k, k + 1))[k]) is not None:
            left, right, step = left.to(p.device), right.to(p.device), max(1, AT_ONCE // max(1, len(right)))
            with torch.autocast(p.device.type, enabled=False) if p.is_cpu or p.is_cuda else torch.no_grad():
                matrix = gradient.reshape(rows, -1)
                for some, own in zip(torch.split(left, step, 1), torch.split(matrix, step), strict=True):
                    part += some @ (own.float() @ right)
        parts.append(part.flatten().to(flat.tensors[0].device))
    return torch.cat(parts).cpu().double()


NO_RETURN = (
    "helpers may have made the steps after step {:,} wrong, and the run has no checkpoint from before them to go back to. "
    "Start a new run, with one worker unless the cause is gone. The cause is that {}"
)


class FindingsKeeper:
    """Stores the auditor's findings with the run, tells the user of them, and undoes the steps that they affect.

    The findings are a note of the run, so they still hold after a restart, a resume or a takeover, and a new auditor
    begins with them. Only the script's thread uses this object.

    Args:
        auditor: The main worker's auditor.
        script: The training script.
        steps: The number of steps that the run has taken.

    Raises:
        RunRefused: If the run still contains steps that a finding has affected.
    """

    def __init__(self, auditor: Auditor, script: Script, steps: int) -> None:
        self._auditor, self._script = auditor, script
        self._kept = kept = script.notes.read(FINDINGS) or Findings()
        texts = [*filter(None, [kept.of_script]), *kept.barred.values()]
        if kept.sound_steps is not None:
            if steps > kept.sound_steps:
                script.refuse(NO_RETURN.format(kept.sound_steps, _fact(texts[0])))
            kept.sound_steps = None
            script.notes.write(FINDINGS, kept)
        auditor.is_script_ruled_out = bool(kept.of_script)
        auditor.owed_at_start = dict.fromkeys(kept.doubted, PROOFS) | dict.fromkeys(map(int, kept.barred), math.inf)
        auditor.unchecked = dict(script.keep_counters("unchecked steps", lambda: deepcopy(auditor.unchecked)) or {})
        for text in texts:
            script.warn(text, f"{text}. That was found earlier in this run")

    @property
    def uncut_until(self) -> int:
        """No batch is cut until the run has taken this many steps."""
        return self._kept.uncut_until

    def keep_uncut(self, steps: int) -> None:
        """Store that no batch is to be cut until the run has taken this many ``steps``, also after a restart."""
        self._kept.uncut_until = steps
        self._script.notes.write(FINDINGS, self._kept)

    def act(self) -> None:
        """After a step, tell the user of new findings, and store them.

        Raises:
            MustRestart: If they affect any steps, so that the script must continue from an earlier checkpoint.
            RunRefused: If there is no such checkpoint.
        """
        kept, findings = self._kept, self._auditor.take_findings()
        if not findings:
            return
        for worker, text, sound in findings:
            if worker is None:
                kept.of_script = text
            elif sound is None:
                kept.doubted = sorted({*kept.doubted, worker})
            else:
                kept.barred[str(worker)] = text
            outcome = (
                "No step is affected"
                if sound is None
                else f"The steps after step {sound:,} may be affected, so they are undone"
            )
            self._script.warn(text, f"{text}. {outcome}")
        affecting = {each.sound_steps: each.text for each in findings if each.sound_steps is not None}
        kept.sound_steps = min(affecting, default=None)
        self._script.notes.write(FINDINGS, kept)
        if kept.sound_steps is not None:
            self._script.go_back(kept.sound_steps)
            self._script.refuse(NO_RETURN.format(kept.sound_steps, _fact(affecting[kept.sound_steps])))


def _fact(text: str) -> str:
    """Return the clause with which a `SharingFinding.text` begins, without the consequence and the advice."""
    return text.partition(", so ")[0]
