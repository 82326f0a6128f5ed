"""What ordinary scripts do with their inputs, weights and gradients, and with what a pass leaves behind."""

import copy
from typing import TYPE_CHECKING, Any

import numpy
import torch
from torch import Tensor, nn

if TYPE_CHECKING:
    from .script import Script

Batch = dict[str, Any]
WAYS = "loop", "accelerate", "trainer", "lightning"
MODEL = "the model"
"""In `Habit.may_change`: the weights, and with them all logs."""


class Habit:
    """One habit of a ``script``, in one process. Its attributes say what the run may make of it, and its methods are
    the places at which a script has code of its own. Every worker runs all of them."""

    kind = ""
    """A script has at most one habit of each kind."""
    ways: tuple[str, ...] = WAYS
    has_state = False
    """Whether it keeps something from step to step that no checkpoint has. Such a script is not resumed."""
    tolerance = 0.0
    """What its rounding explains, if that is more than the mode's."""
    may_change = ""
    """`MODEL` or the name of a log, which differs from the lone one as it would after another seed, or another resume."""
    cause = ""
    """A pattern for the words that name it."""
    stops_helpers = False
    """Whether the main worker must go on alone."""
    is_rare = False
    """Whether it acts only in some steps, so that an audit may take long to find it. The run then goes back."""
    lockstep = ""
    """If it may keep helpers from working ahead: a pattern for the words with which the terminal must say so."""
    uncut = ""
    """The same if it may keep the run from cutting batches."""

    def __init__(self, script: Script) -> None:
        self.script = script
        self.model = script.model

    def prepare(self, example: Batch) -> Batch:
        """An example as the data set has it."""
        return example

    def read(self, batch: Batch) -> Batch:
        """Undo `prepare`, at the beginning of a forward pass."""
        return batch

    def hidden(self, features: Tensor) -> Tensor:
        """The input of the model's last layer."""
        return features

    def loss(self, loss: Tensor, output: Tensor, x: Tensor) -> Tensor:
        return loss

    def with_gradients(self, step: int) -> None:
        """After the optimizer's step and before ``zero_grad``. An own loop does this before its step, which clears them."""

    def after_step(self, step: int) -> None:
        pass


# inputs


class ScalesInPlace(Habit):
    def prepare(self, example):
        return example | {"target": example["target"] * 4}

    def read(self, batch):
        batch["target"].div_(4)
        return batch


class Pops(Habit):
    def read(self, batch):
        target = batch.pop("target")
        return batch | {"target": target}


class Nests(Habit):
    """The input is in a list in a dictionary, from which the script takes it."""

    def prepare(self, example):
        rest = {name: value for name, value in example.items() if name != "x"}
        return rest | {"inputs": {"views": [example["x"], -example["x"]], "source": "camera"}}

    def read(self, batch):
        return batch | {"x": batch["inputs"]["views"].pop(0)}


class Replaces(Habit):
    """It writes the normalized input back into the dictionary."""

    def read(self, batch):
        batch["x"] = batch["x"] / 2
        return batch


# dtypes


class HalfData(Habit):
    kind = "data"
    dtype = torch.float16

    def prepare(self, example):
        return example | {name: example[name].to(self.dtype) for name in ("x", "target")}


class BfloatData(HalfData):
    dtype = torch.bfloat16


class DoubleData(HalfData):
    dtype = torch.float64


class ByteImages(Habit):
    kind = "data"

    def prepare(self, example):
        return example | {"x": (128 + 32 * example["x"]).clamp(0, 255).byte()}

    def read(self, batch):
        return batch | {"x": (batch["x"].float() - 128) / 32}


class FrozenBfloatBase(Habit):
    kind = "model"

    def __init__(self, script):
        super().__init__(script)
        self.model.base.bfloat16().requires_grad_(False)


class BfloatModel(Habit):
    kind = "model"
    tolerance = 0.1

    def __init__(self, script):
        super().__init__(script)
        self.model.bfloat16()


# weights

READS = r"reads? (its|the) weights"
EDITS = r"(changes?|edits?|reads?) (its|the) weights"


class LooksOnce(Habit):
    """It prints the norm of a weight."""

    kind = "look"

    def is_due(self, step: int) -> bool:
        return step == 14

    def after_step(self, step):
        if self.is_due(step):
            self.script.log("norm", step, self.model.head.weight.norm())


class LooksSometimes(LooksOnce):
    def is_due(self, step):
        return step % 25 == 0


class LooksAlways(LooksOnce):
    lockstep = READS

    def is_due(self, step):
        return True


class PrunesOnce(Habit):
    kind = "edit"

    @torch.no_grad()
    def after_step(self, step):
        if step == 17:
            self.model.head.weight[:, 0] = 0


class Clamps(Habit):
    kind = "edit"
    lockstep = EDITS

    @torch.no_grad()
    def after_step(self, step):
        self.model.head.weight.clamp_(-0.2, 0.2)


class Averages(Habit):
    """It keeps a moving average of a weight, and logs that."""

    has_state = True
    lockstep = READS

    def __init__(self, script):
        super().__init__(script)
        self.average = self.model.head.weight.detach().float().clone()

    def after_step(self, step):
        self.average.lerp_(self.model.head.weight.detach().float(), 0.1)
        self.script.log("average", step, self.average.norm())


class FollowsWithReference(Habit):
    """The loss pulls towards a copy of the last layer, which catches up now and then, as in TRL's DPO."""

    has_state = True
    cause = "a teacher|has failed an audit"  # at a helper that has missed several steps

    def __init__(self, script):
        super().__init__(script)
        self.reference = copy.deepcopy(self.model.head).requires_grad_(False)

    def hidden(self, features):
        self.features = features.detach()
        return features

    def loss(self, loss, output, x):
        return loss + 3 * (output - self.reference(self.features).float()).square().mean()

    def after_step(self, step):
        if step % 21 == 0:
            self.reference.load_state_dict(self.model.head.state_dict())


class KeepsBest(Habit):
    """The Trainer has ``load_best_model_at_end``."""

    ways = ("trainer",)


# gradients


class ReadsGradients(Habit):
    """As AdaLoRA does."""

    def with_gradients(self, step):
        self.script.log("gradient", step, self.model.head.weight.grad.norm())


# state that passes between micro-batches, and random numbers


class CarriesState(Habit):
    """Truncated backpropagation through time, with the state in a variable of the script."""

    kind = "passes"
    has_state = stops_helpers = True
    cause = "depend on each other"
    uncut = "do not add up"
    state: Tensor | float = 0.0

    def hidden(self, features):
        features = (features + 0.7 * self.state).tanh()
        self.state = features.detach()
        return features


class CarriesStateWithinSteps(CarriesState):
    """Each step is one long sequence."""

    def after_step(self, step):
        self.state = 0.0


class ClearsAtDocuments(CarriesState):
    """A micro-batch begins a new document if its first example says so, as two of five do."""

    def read(self, batch):
        if self.model.training and batch["number"][0] % 5 < 2:
            self.state = 0.0
        return batch


class ClearsUnlessItFollows(CarriesState):
    """It uses its state only after the micro-batch before, so that repeating one shows nothing."""

    last = -2

    def read(self, batch):
        if self.model.training:
            place = self.script.place_of(batch)
            self.state, self.last = (self.state if place == self.last + 1 else 0.0), place
        return batch


class CarriesLate(CarriesState):
    """After a warm-up."""

    is_rare, step = True, 0

    def is_due(self) -> bool:
        return self.step >= 25

    def hidden(self, features):
        return super().hidden(features) if self.is_due() else features

    def after_step(self, step):
        self.step = step


class CarriesSometimes(CarriesLate):
    def is_due(self):
        return self.step % 4 > 0


class ActsAtOwnCount(Habit):
    """It adds a penalty once in each step, by a count of its own passes."""

    kind = "passes"
    has_state = stops_helpers = True
    cause = "depend on each other"
    count = 0

    def loss(self, loss, output, x):
        self.count += 1
        return loss + output.square().mean() * (self.count % self.script.draw.accumulate == 0)


class PenalizesLast(Habit):
    """It adds a penalty where its library's flag says that the step ends."""

    ways = "accelerate", "trainer", "lightning"

    def loss(self, loss, output, x):
        return loss + output.square().mean() * self.script.ends_step()


class FollowsGradient(Habit):
    """It moves the features along the gradient of the step so far, as adversarial training does."""

    kind = "passes"
    stops_helpers = True
    cause = r"\.grad"

    def hidden(self, features):
        gradient = self.model.body.bias.grad
        return features if gradient is None else features + gradient


class OwnGenerator(Habit):
    kind = "passes"
    has_state = stops_helpers = True
    cause = "own generator"
    uncut = "draws noise"

    def __init__(self, script):
        super().__init__(script)
        self.generator = torch.Generator().manual_seed(1)

    def hidden(self, features):
        return features + 0.3 * torch.randn(features.shape, generator=self.generator).to(features.dtype)


class OwnNumpyGenerator(OwnGenerator):
    def __init__(self, script):
        super().__init__(script)
        self.generator = numpy.random.default_rng(1)

    def hidden(self, features):
        return features * torch.from_numpy(self.generator.uniform(0.5, 1.5, features.shape)).to(features.dtype)


class Dropout(Habit):
    kind = "passes"
    may_change = MODEL  # as with another seed, which needs no warning
    uncut = "draws noise"

    def hidden(self, features):
        return nn.functional.dropout(features, 0.1)


# what a pass leaves behind


class KeepsLastLoss(Habit):
    """The model keeps the parts of its loss, and the code after a step logs them."""

    cause = lockstep = r"\bparts\b"

    def loss(self, loss, output, x):
        self.model.parts = {"fit": loss.item()}
        return loss

    def after_step(self, step):
        self.script.log("fit", step, self.model.parts["fit"])


class HookKeepsLast(Habit):
    """A forward hook keeps a layer's last output."""

    cause = lockstep = r"\bactivations\b"

    def __init__(self, script):
        super().__init__(script)
        self.activations = activations = {}

        def keep(module, args, output):
            if module.training:
                activations["body"] = output.detach().repeat(20, 1)  # too large to be taken for a sum

        self.model.body.register_forward_hook(keep)

    def after_step(self, step):
        if self.script.is_main:
            self.script.log("activation", step, self.activations["body"].norm())


class HookCollects(Habit):
    """A forward hook collects a number for each micro-batch, and the code after a step logs their sum."""

    stops_helpers = True
    cause = r"\bsizes\b"

    def __init__(self, script):
        super().__init__(script)
        self.sizes = []
        self.model.body.register_forward_hook(self.collect)

    def collect(self, module, args, output):
        if module.training:
            self.sizes.append(output.detach().norm().item())

    def after_step(self, step):
        self.script.log("collected", step, sum(self.sizes))
        self.sizes.clear()


class ModelCounts(Habit):
    """The model counts the examples that it has seen."""

    has_state = stops_helpers = True
    cause = r"\bseen\b"

    def __init__(self, script):
        super().__init__(script)
        self.model.seen = 0

    def loss(self, loss, output, x):
        self.model.seen += len(x)
        return loss

    def after_step(self, step):
        self.script.log("seen", step, self.model.seen)


class Sums(Habit):
    """It adds up a number over all examples, in the way that the manual gives for its library."""

    ways = "loop", "trainer", "lightning"


HABITS: tuple[type[Habit], ...] = (
    *(HalfData, BfloatData, DoubleData, ByteImages, FrozenBfloatBase, BfloatModel),
    *(Replaces, ScalesInPlace, Pops, Nests),
    *(LooksOnce, LooksSometimes, LooksAlways, PrunesOnce, Clamps, Averages, FollowsWithReference, KeepsBest),
    *(ReadsGradients, CarriesState, CarriesStateWithinSteps, OwnGenerator, OwnNumpyGenerator, Dropout),
    *(ClearsAtDocuments, ClearsUnlessItFollows, CarriesLate, CarriesSometimes, ActsAtOwnCount, FollowsGradient),
    *(PenalizesLast, KeepsLastLoss, HookKeepsLast, HookCollects, ModelCounts, Sums),
)
"""A script prepares its examples in this order, and reads them in the opposite one."""
