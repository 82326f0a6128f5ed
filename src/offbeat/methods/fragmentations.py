"""Ways to divide a model into fragments of whole tensors, for `StreamingDiLoCo` and `DecoupledDiLoCo`."""

import re
from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass
from operator import attrgetter

from ..core.fragments import Fragmentation, Fragments, Piece
from ..core.values import refuse, require, require_kind


@dataclass(frozen=True)
class Balanced(Fragmentation):
    """Fragments of similar size, made of whole tensors: each tensor, largest first, goes into the smallest fragment.

    Douillard et al. Decoupled DiLoCo for Resilient Distributed Pre-training. arXiv:2604.21428.
    The sizes of two fragments differ by at most that of the largest tensor.
    """

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        _require_enough(self, len(tensors), "tensors", count)
        return _filled([[] for _ in range(count)], tensors)


@dataclass(frozen=True)
class Strided(Fragmentation):
    """Whole layers in turn: fragment p of P has the layers p, p + P, p + 2 P, ...

    Douillard et al. Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch.
    arXiv:2501.18512.
    A layer consists of the tensors whose names are equal up to their first number, such as ``blocks.3.mlp.weight`` and
    ``blocks.3.norm.bias``. Tensors without a number, such as embeddings, are then added as by `Balanced`.
    """

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        layers: dict[str, list[Piece]] = {}
        for tensor in tensors:
            layer = re.match(r"([^.]*\.)*?\d+(\.|$)", tensor.name)
            layers.setdefault(layer[0] if layer else "", []).append(tensor)
        rest, numbered = layers.pop("", []), list(layers.values())
        _require_enough(self, len(numbered), "numbered layers", count)
        return _filled([[tensor for layer in numbered[k::count] for tensor in layer] for k in range(count)], rest)


@dataclass(frozen=True)
class EmbeddingsApart(Fragmentation):
    """The embeddings are the first fragment, and another rule divides all other tensors into the remaining ones.

    Douillard et al. Streaming DiLoCo with overlapping communication: Towards a Distributed Free Lunch.
    arXiv:2501.18512, as MaxText implements it.
    """

    rest: Fragmentation = Balanced()
    """How the other tensors are divided."""
    _: KW_ONLY
    names: str = "emb|wte|wpe"
    """A regular expression that occurs in the names of embeddings, and of no other tensors."""

    def __post_init__(self) -> None:
        require_kind(self, "rest", Fragmentation, "Balanced()")
        try:
            re.compile(self.names)
        except (re.error, TypeError) as error:
            refuse(self, "names", self.names, f"must be a regular expression ({error})")

    def divide(self, tensors: Sequence[Piece], count: int) -> Fragments:
        if count < 2:
            raise ValueError(f"fragments = {count}: {self!r} needs at least 2")
        embeddings = [tensor for tensor in tensors if re.search(self.names, tensor.name)]
        others = [tensor for tensor in tensors if not re.search(self.names, tensor.name)]
        shown = ", ".join(tensor.name for tensor in tensors[:6]) + (", ..." if len(tensors) > 6 else "")
        require(self, "names", bool(embeddings and others), f"must match some of the tensors, but not all: {shown}")
        return Fragments.of([embeddings, *self.rest.divide(others, count - 1).pieces])


def _filled(fragments: list[list[Piece]], tensors: Sequence[Piece]) -> Fragments:
    """``fragments`` with ``tensors`` added, the largest first, each to the fragment that is the emptiest by then."""
    sizes = [sum(piece.size for piece in pieces) for pieces in fragments]
    for tensor in sorted(tensors, key=lambda tensor: -tensor.size):
        k = sizes.index(min(sizes))
        fragments[k].append(tensor)
        sizes[k] += tensor.size
    return Fragments.of(sorted(pieces, key=attrgetter("start")) for pieces in fragments)


def _require_enough(rule: Fragmentation, found: int, what: str, count: int) -> None:
    if found < count:
        raise ValueError(
            f"{rule!r} cannot make {count} fragments of {found} {what}: take fewer fragments, or "
            "fragmentation=Contiguous(), which cuts tensors"
        )
