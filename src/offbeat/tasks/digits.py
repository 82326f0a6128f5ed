"""Digits: scikit-learn's 1,797 handwritten digits of 8 x 8 pixels, and a small network. Needs no files."""

import gzip
from dataclasses import dataclass
from functools import cache, partial
from importlib.util import find_spec
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from ..core.values import require, require_count
from .data import File, Loaded, Source
from .recipe import Recipe
from .supervised import Dtype, Supervised

NAME = "sklearn.datasets.load_digits"
SOURCE = Source(
    title="scikit-learn's digits",
    publisher="E. Alpaydin, C. Kaynak, 'Optical recognition of handwritten digits'; bundled with scikit-learn",
    folders=(),
    files={NAME: "87ff0c9e40dc7e2c0e34e7257799c2e3f3aec1a016363bb11cad869ec428a826"},
)
TRAIN, TEST = 1437, 360


@dataclass(frozen=True)
class Digits(Recipe):
    """Handwritten digits with a ReLU network 64 -> ``hidden`` -> 10. Trains in seconds to about 98 % test accuracy.

    The images are scikit-learn's (1,797, their pixels 0 to 16): pixels are divided by 16, then normalised with mean
    0.3053 and deviation 0.3760. A fixed 360 of them, the same for every seed and evenly from all ten classes, are the
    test set. Cross-entropy loss.

    The first use raises ``ImportError`` if scikit-learn is missing. Raises ``ValueError`` for invalid arguments.
    """

    batch: int = 32
    """Images per minibatch, 1 to 1,437."""
    hidden: int = 128
    """Units of the hidden layer, at least 1; the model has 75 * hidden + 10 parameters."""
    seed: int = 0
    """The random seed, any integer. It determines the initial weights and order of the images."""
    dtype: Dtype = "float32"
    """Floating-point type of parameters and images: float32 or float64."""

    def __post_init__(self) -> None:
        require(self, "batch", isinstance(self.batch, int) and 1 <= self.batch <= TRAIN, f"choose 1 to {TRAIN}")
        require_count(self, "hidden")
        require(self, "seed", isinstance(self.seed, int), "choose an integer")
        require(self, "dtype", self.dtype in ("float32", "float64"), "choose float32 or float64")

    def build(self) -> Supervised:
        """The problem with scikit-learn's images."""
        data = load()
        return Supervised(
            model=partial(self.net, self.hidden),
            loss=F.cross_entropy,
            train=data.train,
            test=data.test,
            batch=self.batch,
            seed=self.seed,
            dtype=getattr(torch, self.dtype),
            provenance=data.provenance,
        )

    @staticmethod
    def net(hidden: int) -> nn.Module:
        """The network with ``hidden`` units in a hidden layer."""
        return nn.Sequential(nn.Linear(64, hidden), nn.ReLU(), nn.Linear(hidden, 10))


@dataclass(frozen=True)
class DigitsMLP(Digits):
    """Digits with batch normalisation, which the ResNet-20 of DANA's public program has too.

    64 -> ``hidden`` -> ``hidden`` -> 10, with batch normalisation and ReLU after each hidden layer: 9,354 parameters
    with 64 units. All else is as in `Digits`.
    """

    hidden: int = 64
    """Units of each hidden layer, at least 1."""

    @staticmethod
    def net(hidden: int) -> nn.Module:
        layers: list[nn.Module] = []
        for size in (64, hidden):
            layers += [nn.Linear(size, hidden), nn.BatchNorm1d(hidden), nn.ReLU()]
        return nn.Sequential(*layers, nn.Linear(hidden, 10))


def table() -> tuple[Tensor, Tensor]:
    """Pixels ``float64 Tensor[n, 64]`` and labels ``float64 Tensor[n]``, in scikit-learn's order."""
    package = find_spec("sklearn")
    if package is None or package.origin is None:
        raise ImportError("Digits needs scikit-learn's images: pip install scikit-learn")
    path = Path(package.origin).parent / "datasets" / "data" / "digits.csv.gz"
    if not path.exists():
        from sklearn.datasets import load_digits

        pixels, labels = load_digits(return_X_y=True)
        return torch.from_numpy(pixels), torch.from_numpy(labels).double()
    with gzip.open(path, "rt") as lines:  # importing scikit-learn takes longer than importing torch
        rows = torch.tensor([[float(word) for word in line.split(",")] for line in lines], dtype=torch.float64)
    return rows[:, :-1], rows[:, -1]


@cache
def load() -> Loaded:
    """The digits, once per process: images ``float64 Tensor[n, 64]``, normalised, labels ``int64 Tensor[n]``."""
    pixels, labels = table()
    content = bytes(torch.cat([pixels.flatten(), labels]).to(torch.uint8).tolist())
    provenance = SOURCE.vouch({NAME: File(NAME, content, SOURCE.files[NAME])})
    # shuffled, then sorted by label, so that every fifth image gives a fifth of each class
    order = torch.randperm(TRAIN + TEST, generator=torch.Generator().manual_seed(0))
    order = order[labels[order].argsort(stable=True)]
    test = torch.zeros(TRAIN + TEST, dtype=torch.bool)
    test[order[::5]] = True
    images, labels = (pixels / 16 - 0.3053) / 0.3760, labels.long()
    return Loaded((images[~test], labels[~test]), (images[test], labels[test]), provenance)
