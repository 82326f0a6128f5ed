"""Decides whether a process may join a run, and computes the memory that the run will need.

All workers must train the same model with the same method. The first one determines what the launcher has left open.

The main memory that a host and a worker need for a model and a method is known before the model has arrived.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

import torch

from ...._base.throughput import tuning_header
from ....auto.choice import Automatic
from ....core.clocked import ClockedMethod
from ....core.descent import SGD, Adam, Grouped, Rule, form_difference, grouped
from ....core.fragments import Contiguous, Fragments, tensors_of
from ....core.gossip import GossipMethod
from ....core.lr import local_rule
from ....core.membership import common_part
from ....core.method import Method, ServerMethod
from ....core.periodic import PeriodicMethod
from ....core.server_optimizer import served_with
from ....core.tree import is_unused, leaves
from ....model.layout import Layout, ParameterEntry
from ....storage.migrations.unnumbered import texts_of
from ....tensors.description import SAME_DTYPE, SAME_RANGE, ModelDescription, difference
from ..config import RunConfig
from ..wire.frames import Hello
from ..wire.framing import DTYPES

Parse = Callable[[str], Any]
"""Makes a method or a task from its ``repr``."""


class Refusal(ValueError):
    """A worker or one of its messages is not accepted. The run continues unchanged."""

    code = "refused"
    """`Refused.code`, which tells the worker how to react."""


class NumberInUse(Refusal):
    """The number that a worker must have belongs to another living process. The worker tries again for a while."""

    code = "taken"
    logged = False
    """Whether an earlier attempt of the same process is in the log."""


class NotFiniteRefusal(Refusal):
    """A worker's message is not finite, or would make the model non-finite."""

    code = "diverged"


class RestartRefusal(Refusal):
    """The main worker's script is ahead of the checkpoint to which the run has gone back."""

    code = "restart"


class OtherKind(ValueError):
    """The run's method needs another kind of worker than this process is, such as a peer."""

    def __init__(self, method: Method) -> None:
        super().__init__(f"the run's method is {method!r}, which is of another kind than this process can run")
        self.method = method


class Admission:
    """Remembers the method, the task and the model that all workers of a run must have, and compares newcomers with
    them."""

    def __init__(self, config: RunConfig, parse: Parse) -> None:
        """``parse`` makes an object from its ``repr``."""
        self.config, self.parse = config, parse
        self.seed = config.seed  # a resumed run keeps its own, because the order of the data follows from it
        self._fixed_method = config.method  # the one that `reset` keeps
        self.logged_refusals: set[tuple[int, str]] = set()  # (number, process) of each `NumberInUse` that is in the log
        self.reset()

    def reset(self) -> None:
        """Reset to the launcher's settings. The next worker to join determines the rest."""
        self.method = self._fixed_method
        self.optimizer: Rule | None = None  # the settings of the scripts' optimizer, if the server steps by them
        self.automatic: Automatic | None = None  # if it was named: `method` is then what it stands for
        self.optimizer_name = ""  # see `Hello.optimizer_name`; of the first worker
        self.problem = ""
        self.resumed = False
        self.default = False  # whether the run began with the default method of its script
        self.default_expected = False  # whether workers get a warning if they have another default
        self.layout: Layout = []
        self.layout_open = False  # whether the run was resumed without its layout, which the next worker tells
        self.parameters = 0  # of this host's part of the model
        self.whole = 0  # parameters of the model of which that part is a share (`core.fragments`); 0: it is none
        self.dtype = torch.float32
        self.description = ModelDescription()

    @property
    def served(self) -> Method:
        """The method as the host runs it: with the settings of the scripts' optimizer."""
        assert self.method is not None
        return served_with(self.method, self.optimizer)

    @property
    def named(self) -> Method | None:
        """The method as the launcher and the scripts name it. For an automatic run that is `Automatic`, not what it
        runs."""
        return self.automatic or self.method

    @property
    def is_clocked(self) -> bool:
        """Whether workers end their rounds by their own clocks, as they do in the automatic mode."""
        return isinstance(self.method, ClockedMethod)

    def optimizer_header(self) -> dict[str, Any]:
        """The entries of a trace's header about the script's optimizer. Empty if the method does not step by it."""
        rule = None if self.named is None else local_rule(self.named)
        if not self.optimizer_name or (rule is None and self.optimizer is None):
            return {}
        tuning = tuning_header(self.config.gain or 1.0, bool(self.config.adapts))
        return {"optimizer": self.optimizer_name, **tuning} | ({} if rule is None else {"replaced_rule": repr(rule)})

    def agree(self, hello: Hello) -> str:
        """Raise `Refusal` or `OtherKind` if a worker does not fit the run. The first worker determines what is still
        open. Returns a warning for the worker's log, or an empty text."""
        if hello.shard != self.config.shard:
            raise Refusal(f"this server has shard {self.config.shard}, and the worker requests {hello.shard}")
        self._agree_on_method(hello)
        assert self.method is not None
        if isinstance(self.method, Automatic):
            self.automatic, self.method = self.method, self.method.adding()
        is_served = isinstance(self.method, ServerMethod)
        if not hello.address and not is_served:
            raise OtherKind(self.method)
        dtype, parameters = DTYPES[hello.dtype], hello.parameters
        valid = all(len(shape) <= 64 and min(shape, default=0) >= 0 for _, shape in hello.layout)
        layout = hello.layout if valid else []
        description = hello.description if valid else ModelDescription()
        if defect := description.defect(layout):
            raise Refusal(f"{defect}: install the same versions of offbeat and torch everywhere")
        try:
            fragments = self._divide(parameters, layout)
        except ValueError as error:
            raise Refusal(str(error)) from None
        if hello.whole and not (parameters := sum(fragments.of_share(*self.config.shard).sizes)):
            raise Refusal(
                f"{self.config.shard[1]} servers are too many for the worker's model: it exchanges "
                f"{max(fragments.sizes):,} parameters at a time, and each server needs at least one"
            )
        if self.parameters and (parameters, dtype) != (self.parameters, self.dtype):
            raise Refusal(
                f"the worker's model has {parameters:,} parameters of {dtype}, the run's has {self.parameters:,} of "
                f"{self.dtype}: start the same script everywhere"
            )
        if self.parameters and not self.layout_open and (different := difference(layout, self.layout)):
            raise Refusal(
                f"{different}: names, shapes and order must be the same everywhere, so start the same script, and make "
                "no modules in the order of a set, which differs between processes"
            )
        if different := description.difference(self.description, layout, SAME_RANGE if self.is_clocked else set()):
            raise Refusal(f"{different}: {SAME_DTYPE}")
        if different := description.scale_difference(self.description):
            raise Refusal(f"{different}: set the same value everywhere")
        if self.parameters and hello.problem != self.problem:
            ours, theirs = (text[:300] or "a script of its own" for text in (self.problem, hello.problem))
            raise Refusal(f"the worker trains {theirs}, and the run {ours}: give the same task and settings everywhere")
        self._agree_on_optimizer(hello)
        is_default = not hello.method and hello.default == repr(self.named)
        if not self.parameters:
            self.parameters, self.dtype, self.layout, self.problem = parameters, dtype, layout, hello.problem
            self.whole, self.default = hello.parameters if hello.whole else 0, is_default
        self.optimizer_name = self.optimizer_name or hello.optimizer_name
        if self.layout_open:
            self.layout, self.layout_open = layout, False
        if not self.description.dtypes or (description.names and not self.description.names):  # see `load_state_dict`
            self.description = description._replace(dtypes=self.description.dtypes or description.dtypes)
        if self.default_expected and hello.default and not (hello.method or is_default):
            return (
                f"the script's default method is now {hello.default[:300]}, and has no effect: the resumed run continues "
                f"with {self.method!r}"
            )
        if hello.method not in ("", repr(self.named)):
            return f"the resumed run keeps the defaults with which it has begun: {self.method!r}"
        return ""

    def model_fragments(self) -> Fragments:
        """The fragments of the workers' model."""
        return self._divide(self.whole or self.parameters, self.layout)

    def fragments(self) -> Fragments:
        """The fragments of this host's vector."""
        return self.model_fragments().of_share(*self.config.shard) if self.whole else self.model_fragments()

    def _divide(self, d: int, layout: Layout) -> Fragments:
        if isinstance(self.method, ServerMethod):
            return self.method.divide(d, dict(layout))
        return Contiguous().divide(tensors_of(dict(layout), d), 1)

    def _agree_on_method(self, hello: Hello) -> None:
        text = hello.method
        if self.method is not None:
            if text and repr(self.named) not in (texts_of(text) if self.resumed else [text]):
                raise Refusal(
                    f"the worker's method is {text[:300]}, the run's is {self.named!r}: name it in one place only"
                )
            return
        text = text or hello.default
        if not text:
            raise Refusal("neither the worker nor the launcher names a method: pass --method, or pass one to Replica")
        try:
            method = self.parse(text)
        except ValueError as error:
            raise Refusal(str(error)) from None
        if not isinstance(method, Method):
            raise Refusal(f"{text[:200]} is not a method")
        if not isinstance(method, ServerMethod | Automatic):  # the worker may have to connect again, as a peer
            self._fixed_method = method
        self.method = method

    def _agree_on_optimizer(self, hello: Hello) -> None:
        """The first worker determines whether the server steps by an optimizer's settings, and by which kind."""
        assert self.method is not None
        try:
            is_needed = hello.optimizer and (self.optimizer is not None or isinstance(self.method, ServerMethod))
            rule = self.parse(hello.optimizer) if is_needed else None
            if rule is not None:
                grouped(rule).require_size(hello.parameters)
        except ValueError as error:
            raise Refusal(f"the worker's optimizer: {error}") from None
        if not self.parameters:
            self.optimizer = rule if served_with(self.method, rule) is not self.method else None
        elif self.optimizer is not None and (different := form_difference(rule, self.optimizer)):
            raise Refusal(f"{different}: start the same script everywhere, and resume a run with its own optimizer")

    def choose_number(
        self, hello: Hello, alive: Mapping[int, tuple[str, bool]], joining: Mapping[int, str], finished: Collection[int]
    ) -> int:
        """The number for a worker: the one that it requests, if it is free or its own, else the lowest free one.

        ``alive`` has for each worker that has joined its process, and whether a frame has arrived from it recently.
        ``joining`` has the processes of workers that are about to join. ``finished`` are workers whose loops have
        ended.

        A number that a launcher has named (`Hello.named`) cannot be replaced by another one. The worker gets it if its
        owner is silent, and so may have crashed. Otherwise `NumberInUse` is raised.
        """
        requested, process = hello.worker, hello.process
        if requested is not None:
            owner, heard = alive.get(requested, (joining.get(requested, process), requested in joining))
            available = owner == process
            if available or (hello.named and not heard):
                return requested
            if hello.named:
                refusal = NumberInUse(
                    f"worker {requested} is another process, which is alive: unset OFFBEAT_WORKER, or give each worker "
                    "a number of its own"
                )
                refusal.logged = (requested, process) in self.logged_refusals
                self.logged_refusals.add((requested, process))
                raise refusal
        taken = {*alive, *joining, *finished}
        return next(i for i in range(len(taken) + 1) if i not in taken)

    def state_dict(self) -> dict[str, Any]:
        """What the workers have in common, as entries of a snapshot."""
        return {
            "method": repr(self.method),
            "optimizer": "" if self.optimizer is None else repr(self.optimizer),
            "optimizer_name": self.optimizer_name,  # for the new trace after a takeover
            "automatic": self.automatic and {"method": repr(self.automatic), "code": False},
            "default": self.default,
            "problem": self.problem,
            "layout": None if self.layout_open else [tuple(entry) for entry in self.layout],
            "parameters": self.parameters,
            "whole": self.whole,
            "dtype": DTYPES.index(self.dtype),
            "shard": list(self.config.shard),
            "description": self.description.state_dict(),
            "seed": self.seed,
        }

    def _is_stored_as(self, text: str) -> bool:
        """Whether some release would have written the run's method as ``text``. It may have had fewer settings."""
        if text in texts_of(repr(self.method)):
            return True
        try:
            return repr(self.parse(text)) == repr(self.method)
        except ValueError:
            return False

    def load_state_dict(self, saved: dict[str, Any], where: str) -> None:
        """Take what the workers had in common from a snapshot, which ``where`` names in messages.

        Raises ``ValueError`` if the snapshot is of another run.
        """
        text = saved["method"]
        if self.method is not None and not self._is_stored_as(text):
            raise ValueError(f"{where} is of {text}, and the run of {self.method!r}: resume with the same method")
        if tuple(saved["shard"]) != self.config.shard:
            raise ValueError(f"{where} is of shard {saved['shard']}, not of {list(self.config.shard)}")
        if self.config.seed not in (0, saved["seed"]):  # 0: the launcher names none
            raise ValueError(f"{where} is of seed {saved['seed']}, not of {self.config.seed}: leave out --seed")
        self.method, self.problem, self.default = self.parse(text), saved["problem"], saved["default"]
        self.seed, self.resumed = saved["seed"], True
        self.optimizer = self.parse(rule) if (rule := saved["optimizer"]) else None
        self.optimizer_name = saved["optimizer_name"]
        if automatic := saved["automatic"]:
            self.automatic = self.parse(automatic["method"])
        self.layout = [ParameterEntry(name, tuple(shape)) for name, shape in saved["layout"] or ()]
        self.layout_open = saved["layout"] is None
        self.parameters, self.whole = saved["parameters"], saved["whole"]
        self.dtype = DTYPES[saved["dtype"]]
        self.description = ModelDescription.from_state_dict(saved["description"], self.layout)


MIN_STAGING = 1 << 26
"""Bytes of large payloads that may always be under way at once."""
PROCESS = 250_000_000
"""Bytes that Python, torch and offbeat take without a model."""
MANY_COPIES = 8
"""More copies of the model than a worker keeps. One with room for these need not run the method to count its own."""


class Needs(NamedTuple):
    """The main memory that a host needs for a model and a method, in bytes and by purpose."""

    model: int
    """One vector of the model, or of the host's part of it."""
    shared: int
    """The state that does not depend on the number of workers."""
    per_worker: int
    staging: int
    """Payloads that are under way, and packed messages that the method keeps."""
    is_server: bool = True

    @classmethod
    def of(cls, method: Method, parameters: int, dtype: torch.dtype, staging: int) -> Needs:
        """The needs of ``method`` for a vector of ``parameters`` elements. A coordinator keeps one model, and the
        vectors that its peers have in common."""
        model, staging = parameters * dtype.itemsize, max(MIN_STAGING, staging)
        if not isinstance(method, ServerMethod):
            common = common_part(method, method.for_model(64, {}).init(torch.zeros(64)))
            more = model * (_stored(t for t in common.values() if t.dim()) // 64)
            return cls(model, model + more, 0, staging + more, is_server=False)  # new ones arrive beside the old
        size = 64 * method.fragments
        small, large = _state_bytes(method, size, dtype), _state_bytes(method, 2 * size, dtype)
        # the difference leaves out what does not grow with the model, such as counters
        shared, per_worker = ((b - a) * parameters // size for a, b in zip(small, large, strict=True))
        kept = sum(t.dtype is torch.uint8 for t in leaves(method.for_probe(size).init_server(torch.zeros(size))))
        return cls(model, shared, per_worker, staging + kept * method.packed(parameters))

    def total(self, workers: int) -> int:
        """All that the host needs for ``workers`` workers."""
        return self.shared + workers * self.per_worker + self.staging + PROCESS

    def describe(self, workers: int) -> str:
        """The total and its parts, for the log."""
        each = f"{amount(self.per_worker)} for each worker, " if self.per_worker else ""
        return (
            f"this host needs {amount(self.total(workers))} of memory for a model of {amount(self.model)} and "
            f"{workers:,} worker{'' if workers == 1 else 's'} ({amount(self.shared)} of state, {each}"
            f"{amount(self.staging)} for messages, {amount(PROCESS)} for the process)"
        )

    def shortage(self, workers: int, limit: float, may_shard: bool = True) -> str:
        """A message with the cures if ``limit`` bytes are too few for ``workers`` workers; else an empty text.
        ``may_shard``: whether the run could have several servers."""
        if self.total(workers) <= limit:
            return ""
        cures = ["give it more memory"]
        if self.per_worker and (fitting := int((limit - self.total(0)) // self.per_worker)) > 0:
            cures.append(f"use at most {fitting:,} worker{'' if fitting == 1 else 's'}")
        if (room := limit - PROCESS - MIN_STAGING) > 0:
            if self.shared + self.per_worker > self.model:
                shards = math.ceil((self.total(workers) - PROCESS) / (limit - PROCESS))
                if may_shard and self.is_server:
                    cures.append(f"divide the model among {shards:,} or more such machines (offbeat server --shard)")
                if 2 * self.model <= room:
                    cures.append("use a method whose host keeps only the model, such as LocalSGD")
            cures.append("train fewer parameters, as with LoRA, which changes the model")
        return (
            f"{self.describe(workers)}, and has {amount(limit)}: {', or '.join(cures)}; "
            "--memory-limit overrides the limit of the machine or container"
        )


def _state_bytes(method: ServerMethod, size: int, dtype: torch.dtype) -> tuple[int, int]:
    """The bytes of the shared state, and of that for one worker, for a model of ``size`` parameters. Packed
    numbers do not count, because their size is not proportional to that of a small model."""
    method = method.for_probe(size)
    shared = method.admit(method.init_server(torch.zeros(size, dtype=dtype)))[0]
    own = method.admit(shared)[1]  # that of a lone worker may refer to the shared state
    first, second = (
        sum(t.nbytes for t in leaves(state) if t.dtype is not torch.uint8 and not is_unused(t))
        for state in (shared, own)
    )
    return first, second


def worker_copies(method: Method) -> int:
    """How many vectors of the model's size a worker of ``method`` keeps in main memory at least, beyond a plain loop.

    They are those of its state, without the parameters and the slots of its rule, and those for its peers' messages.
    """
    size = 64 * (method.fragments if isinstance(method, ServerMethod) else 1)

    def numbers(size: int) -> int:
        x, rule = torch.zeros(size), local_rule(method)
        if isinstance(method, ServerMethod):
            probe = method.for_probe(size)
            state = probe.init(probe.admit(probe.init_server(x))[2])
        else:
            state = method.for_model(size, {}).init(x)
        slots = () if rule is None else leaves(rule.init(x))
        return _stored(leaves(state)) - _stored(slots) - size

    messages = 2 if isinstance(method, GossipMethod) else 1 if isinstance(method, PeriodicMethod) else 0
    return max(0, (numbers(2 * size) - numbers(size)) // size) + messages


def training_copies(method: Method, optimizer: Rule | None) -> int:
    """How many vectors like the parameters a worker has on its device at least, once it trains: these, their gradients,
    and the state of its ``optimizer``, unless the server of ``method`` takes the steps. None: its state is unknown."""
    rule = optimizer.groups[0] if isinstance(optimizer, Grouped) else optimizer
    slots = 2 if isinstance(rule, Adam) else 1 if isinstance(rule, SGD) and rule.momentum else 0
    return 2 if local_rule(method) is None else 2 + slots


def _stored(tensors: Iterable[torch.Tensor]) -> int:
    """How many floating-point numbers the ``tensors`` take memory for. One that is `core.tree.unused` takes none."""
    return sum(t.numel() for t in tensors if t.is_floating_point() and all(t.stride()))


def worker_shortage(method: Method, model: int, in_use: int, limit: float) -> str:
    """A message with the cures if ``limit`` bytes are too few for a worker; else an empty text.

    One vector has ``model`` bytes, and the script needs ``in_use`` bytes without the method.
    """
    copies = worker_copies(method) if in_use + MANY_COPIES * model > limit else 0
    if in_use + copies * model <= limit or not copies:
        return ""
    cures = [
        "give it more memory (in WSL: memory= in .wslconfig)",
        "train fewer parameters, as with LoRA, which changes the model",
    ]
    if in_use < limit:
        cures.append(f"use a method with fewer copies, such as {'LocalSGD' if in_use + model <= limit else 'DanaZero'}")
    return (
        f"this worker needs at least {amount(in_use + copies * model)} of main memory ({amount(in_use)} for the "
        f"script, and {amount(copies * model)} for the copies of the model that {method.name} keeps), and has "
        f"{amount(limit)}: {', or '.join(cures)}; OFFBEAT_MEMORY=GB overrides the limit of the machine or "
        "container"
    )


def amount(count: float) -> str:
    """``count`` bytes in the unit that suits them."""
    if count >= 1e9:
        return f"{count / 1e9:,.1f} GB"
    return f"{count / 1e6:.0f} MB" if count >= 1e7 else f"{count / 1e3:,.0f} kB" if count >= 1e3 else f"{count:.0f} B"
