"""Topologies: which nodes send messages to which others in each round, and with which weights.

A topology is a value. Its rounds are pure functions of the members, the step and the seed. In each round the weight
W[to][from] says how much of the message of node ``from`` enters node ``to``. `Topology.matrix` returns these weights,
and `Topology.spectral_gap` measures how fast they mix. Members are the living nodes. When they change, the topology is
formed again from the new members, except for a fixed `Graph`, which keeps the edges between living nodes.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from functools import lru_cache
from random import Random
from typing import Any, ClassVar

import torch
from torch import Tensor

from .seeds import derive
from .values import refuse, require, require_count

Members = tuple[int, ...]
"""The numbers of the nodes that take part, in ascending order."""
Edges = dict[int, tuple[int, ...]]
"""For each position among the members, the positions that it sends to, without itself."""


@dataclass(frozen=True)
class Round:
    """The weights with which the members of a topology mix their models in one round."""

    out: Mapping[int, Mapping[int, float]]
    """``out[i][j]`` is the share of node i's mass that goes to node j, or stays if j = i.

    It sums to 1 over j (column stochastic).
    """
    into: Mapping[int, Mapping[int, float]]
    """``into[j][i]`` is the weight of node i's message in the average of node j, or of j's own model if i = j.

    It sums to 1 over i (row stochastic).
    """


@dataclass(frozen=True)
class Topology(ABC):
    """A rule for the edges and weights of each round. If it is undirected, `Round.out` and `Round.into` are equal."""

    doubly_stochastic: ClassVar[bool] = True
    """Whether every round conserves the mean over the nodes, because rows and columns of W both sum to 1."""

    def check(self, n: int) -> None:
        """Raise ``ValueError`` if the topology cannot have ``n`` nodes."""
        if n < 1:
            refuse(self, "n", n, "a topology needs at least one node")

    def cycle(self, n: int) -> int:
        """The number of rounds after which the rounds of ``n`` nodes repeat; 0 if the topology is random."""
        return 1

    @abstractmethod
    def edges(self, n: int, step: int, seed: int) -> Edges:
        """The edges of round ``step`` among the positions 0 to n - 1."""

    def round(self, members: Members, step: int, seed: int = 0) -> Round:
        """The weights of round ``step`` among ``members``, by node number."""
        cycle = self.cycle(len(members))
        return _round(self, members, step % cycle if cycle else step, seed)

    def weights(self, n: int, edges: Edges) -> Mapping[int, Mapping[int, float]]:
        """`Round.out` for ``edges``, by position: equal shares for the node itself and for each neighbour."""
        return {i: dict.fromkeys((i, *edges[i]), 1 / (1 + len(edges[i]))) for i in range(n)}

    def peer(self, node: int, members: Members, step: int, seed: int) -> int | None:
        """One node that ``node`` sends to in round ``step``, drawn uniformly; None if there is none."""
        neighbours = [j for j in self.round(members, step, seed).out[node] if j != node]
        return neighbours[derive(seed, node, step) % len(neighbours)] if neighbours else None

    def matrix(self, n: int, step: int = 0, seed: int = 0) -> Tensor:
        """The mixing matrix W[to, from] of round ``step`` among ``n`` nodes, float64 [n, n]. Its columns sum to 1."""
        self.check(n)
        w = torch.zeros(n, n, dtype=torch.float64)
        for i, row in self.round(tuple(range(n)), step, seed).out.items():
            for j, share in row.items():
                w[j, i] = share
        return w

    def spectral_gap(self, n: int, seed: int = 0) -> float:
        """How fast differences between the nodes vanish, in [0, 1].

        The gap is 1 if one cycle gives the exact mean, and 0 if some differences never vanish.

        It is one minus the factor by which the differences shrink per round in the long run. For a cycle of c rounds,
        this factor is the c-th root of the spectral radius of the product of their matrices, restricted to vectors with
        mean 0. For a random topology it is the root of the largest eigenvalue of E[W'W] under the same restriction
        (Boyd, Ghosh, Prabhakar, Shah. Randomized gossip algorithms. 2006), estimated from 256 rounds.
        """
        self.check(n)
        centring = torch.eye(n, dtype=torch.float64) - 1 / n
        if cycle := self.cycle(n):
            product = centring
            for step in range(cycle):
                product = self.matrix(n, step, seed) @ product
            radius = float(torch.linalg.eigvals(product).abs().max()) if product.norm() > 1e-12 else 0.0
            return float(1 - min(1.0, radius) ** (1 / cycle))
        mixed = [self.matrix(n, step, seed) @ centring for step in range(256)]
        square = torch.stack([centring @ w.T @ w for w in mixed]).mean(0)
        return float(1 - min(1.0, float(torch.linalg.eigvalsh((square + square.T) / 2).clamp(min=0).max())) ** 0.5)


@lru_cache(maxsize=64)
def _round(topology: Topology, members: Members, step: int, seed: int) -> Round:
    """`Topology.round` with a cache."""
    n = len(members)
    edges = topology.edges(n, step, seed)
    out = topology.weights(n, edges)
    into: dict[int, dict[int, float]] = {j: {} for j in range(n)}
    for i, row in out.items():
        for j, share in row.items():
            into[j][i] = share
    if not topology.doubly_stochastic:
        into = {j: dict.fromkeys(row, 1 / len(row)) for j, row in into.items()}
    name = members.__getitem__
    return Round(
        {name(i): {name(j): share for j, share in row.items()} for i, row in out.items()},
        {name(j): {name(i): share for i, share in sorted(row.items())} for j, row in into.items()},
    )


@dataclass(frozen=True)
class Complete(Topology):
    """Each node exchanges messages with all others. One round gives the exact mean.

    Examples:
        >>> ob.Complete().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (1, 2, 3), 1: (0, 2, 3), 2: (0, 1, 3), 3: (0, 1, 2)}
    """

    def edges(self, n: int, step: int, seed: int) -> Edges:
        return {i: tuple(j for j in range(n) if j != i) for i in range(n)}


@dataclass(frozen=True)
class Ring(Topology):
    """Each node exchanges messages with its two neighbours on a ring.

    Examples:
        >>> ob.Ring().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (1, 3), 1: (0, 2), 2: (1, 3), 3: (0, 2)}
    """

    def edges(self, n: int, step: int, seed: int) -> Edges:
        return {i: tuple(sorted({(i - 1) % n, (i + 1) % n} - {i})) for i in range(n)}


@dataclass(frozen=True)
class Exponential(Topology):
    """Each node sends to the nodes 1, 2, 4, ... places further on a ring. Directed and regular, so doubly stochastic.

    Assran, Loizou, Ballas, Rabbat. Stochastic Gradient Push for Distributed Deep Learning. ICML 2019. arXiv:1811.10792.

    Examples:
        >>> ob.Exponential().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (1, 2), 1: (2, 3), 2: (0, 3), 3: (0, 1)}
    """

    def edges(self, n: int, step: int, seed: int) -> Edges:
        hops = [1 << k for k in range((n - 1).bit_length())]
        return {i: tuple(sorted({(i + h) % n for h in hops} - {i})) for i in range(n)}


@dataclass(frozen=True)
class OnePeerExponential(Topology):
    """Each node sends to one other on a ring, which is 1, 2, 4, ... places further in successive rounds.

    After the longest distance below n the next one is 1 again. If n is a power of 2, log2 n rounds give the exact mean.

    Assran, Loizou, Ballas, Rabbat. Stochastic Gradient Push for Distributed Deep Learning. ICML 2019. arXiv:1811.10792.

    Examples:
        >>> ob.OnePeerExponential().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (1,), 1: (2,), 2: (3,), 3: (0,)}
    """

    def cycle(self, n: int) -> int:
        return max(1, (n - 1).bit_length())

    def edges(self, n: int, step: int, seed: int) -> Edges:
        hop = 1 << step % self.cycle(n)
        return {i: ((i + hop) % n,) if n > 1 else () for i in range(n)}


@dataclass(frozen=True)
class RandomPeer(Topology):
    """Each node draws one other node uniformly, and sends to it.

    A node may receive several messages or none. So only push-sum conserves the mean exactly; other methods conserve it
    in expectation.

    Examples:
        >>> ob.RandomPeer().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (2,), 1: (3,), 2: (3,), 3: (0,)}
    """

    doubly_stochastic = False

    def cycle(self, n: int) -> int:
        return 0

    def edges(self, n: int, step: int, seed: int) -> Edges:
        if n == 1:
            return {0: ()}
        return {i: ((i + 1 + derive(seed, i, step) % (n - 1)) % n,) for i in range(n)}


@dataclass(frozen=True)
class RandomPull(RandomPeer):
    """Each node draws one other node uniformly, and receives its message: the edges of `RandomPeer`, reversed.

    Examples:
        >>> ob.RandomPull().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (3,), 1: (), 2: (0,), 3: (1, 2)}
    """

    def edges(self, n: int, step: int, seed: int) -> Edges:
        sends: dict[int, list[int]] = {i: [] for i in range(n)}
        for i, drawn in super().edges(n, step, seed).items():
            for j in drawn:
                sends[j].append(i)
        return {i: tuple(js) for i, js in sends.items()}


@dataclass(frozen=True)
class RandomMatching(Topology):
    """In each round the nodes form random pairs. If their number is odd, one node stays alone.

    Examples:
        >>> ob.RandomMatching().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (1,), 1: (0,), 2: (3,), 3: (2,)}
    """

    def cycle(self, n: int) -> int:
        return 0

    def edges(self, n: int, step: int, seed: int) -> Edges:
        order = list(range(n))
        Random(derive(seed, step)).shuffle(order)
        pairs = zip(order[::2], order[1::2], strict=False)
        edges: Edges = dict.fromkeys(range(n), ())
        for i, j in pairs:
            edges[i], edges[j] = (j,), (i,)
        return edges


@dataclass(frozen=True)
class _Undirected(Topology):
    """A topology with edges in both directions and Metropolis-Hastings weights, which are then doubly stochastic.

    Xiao, Boyd. Fast linear iterations for distributed averaging. Systems & Control Letters 53 (2004).
    """

    def weights(self, n: int, edges: Edges) -> Mapping[int, Mapping[int, float]]:
        out: dict[int, dict[int, float]] = {}
        for i in range(n):
            row = {j: 1 / (1 + max(len(edges[i]), len(edges[j]))) for j in edges[i]}
            out[i] = {i: 1 - math.fsum(row.values())} | row
        return out


@dataclass(frozen=True)
class Torus(_Undirected):
    """A grid whose opposite borders are connected, as square as the number of nodes allows, or with given rows.

    If nodes join or leave, and ``rows`` no longer divides their number, the grid is as for None.

    Examples:
        >>> ob.Torus(rows=2).edges(6, step=0, seed=0)  # to whom each node sends
        {0: (1, 2, 3), 1: (0, 2, 4), 2: (0, 1, 5), 3: (0, 4, 5), 4: (1, 3, 5), 5: (2, 3, 4)}
    """

    rows: int | None = None
    """Rows of the grid, at least 1, a divisor of the number of nodes; None: the grid is as square as possible."""

    def __post_init__(self) -> None:
        if self.rows is not None:
            require_count(self, "rows")

    def check(self, n: int) -> None:
        super().check(n)
        if self.rows and n % self.rows:
            refuse(self, "rows", self.rows, f"does not divide {n} nodes: choose a divisor, or None")

    def edges(self, n: int, step: int, seed: int) -> Edges:
        rows = (
            self.rows if self.rows and n % self.rows == 0 else max(r for r in range(1, math.isqrt(n) + 1) if n % r == 0)
        )
        columns = n // rows
        edges = {}
        for i in range(n):
            r, c = divmod(i, columns)
            neighbours = {r * columns + (c + 1) % columns, r * columns + (c - 1) % columns}
            neighbours |= {(r + 1) % rows * columns + c, (r - 1) % rows * columns + c}
            edges[i] = tuple(sorted(neighbours - {i}))
        return edges


@dataclass(frozen=True)
class Star(_Undirected):
    """Each node exchanges messages with the first living node only.

    Examples:
        >>> ob.Star().edges(4, step=0, seed=0)  # to whom each node sends
        {0: (1, 2, 3), 1: (0,), 2: (0,), 3: (0,)}
    """

    def edges(self, n: int, step: int, seed: int) -> Edges:
        return {0: tuple(range(1, n)), **dict.fromkeys(range(1, n), (0,))}


@dataclass(frozen=True)
class Graph(_Undirected):
    """Any undirected graph over the nodes 0 to n - 1. `Graph.of` converts one from networkx.

    When a node dies, its edges are removed. Parts that are then no longer connected average separately. A node that
    joins later with a number of n or more is connected to all others.

    Examples:
        >>> ob.Graph(((0, 1), (1, 2))).edges(3, step=0, seed=0)  # to whom each node sends
        {0: (1,), 1: (0, 2), 2: (1,)}
    """

    links: tuple[tuple[int, int], ...] = ((0, 1),)
    """The edges as pairs of nodes, each edge once."""

    def __post_init__(self) -> None:
        nodes = sorted({i for link in self.links for i in link})
        pairs = all(len(link) == 2 and link[0] != link[1] for link in self.links)
        require(self, "links", bool(self.links) and pairs, "must be pairs of different nodes")
        if nodes != list(range(len(nodes))):
            refuse(
                self,
                "links",
                self.links,
                "its nodes must be 0 to n - 1; networkx.convert_node_labels_to_integers does it",
            )
        if not _connected(len(nodes), self.links):
            refuse(
                self, "links", self.links, "is not connected, so its parts would never agree; add an edge between them"
            )

    @classmethod
    def of(cls, graph: Any) -> Graph:
        """The topology of an undirected ``networkx.Graph`` whose nodes are the integers 0 to n - 1."""
        if set(graph.nodes) != set(range(len(graph))):
            cure = "its nodes must be 0 to n - 1; networkx.convert_node_labels_to_integers does it"
            raise ValueError(f"Graph.of: nodes {sorted(map(str, graph.nodes))[:5]} ...: {cure}")
        if graph.is_directed():
            raise ValueError(
                "Graph.of: the graph is directed: give graph.to_undirected(), or use Exponential or Mixing"
            )
        linked = {i for link in graph.edges if link[0] != link[1] for i in link}
        if len(linked) < len(graph):
            raise ValueError(
                f"Graph.of: nodes {sorted(set(graph.nodes) - linked)} have no edge: connect or remove them"
            )
        return cls(tuple(sorted((min(i, j), max(i, j)) for i, j in graph.edges if i != j)))

    def check(self, n: int) -> None:
        super().check(n)
        nodes = 1 + max(i for link in self.links for i in link)
        if n != nodes:
            refuse(self, "links", f"{nodes} nodes", f"cannot have {n} workers: give it {nodes}, or another graph")

    def round(self, members: Members, step: int, seed: int = 0) -> Round:
        return _induced_round(self, members)

    def edges(self, n: int, step: int, seed: int) -> Edges:
        neighbours: dict[int, set[int]] = {i: set() for i in range(n)}
        nodes = 1 + max(i for link in self.links for i in link)
        for i, j in self.links:
            if i < n and j < n:
                neighbours[i].add(j)
                neighbours[j].add(i)
        for new in range(nodes, n):
            neighbours[new] = set(range(n)) - {new}
            for other in neighbours[new]:
                neighbours[other].add(new)
        return {i: tuple(sorted(js)) for i, js in neighbours.items()}


@lru_cache(maxsize=64)
def _induced_round(graph: Graph, members: Members) -> Round:
    position = {name: k for k, name in enumerate(members)}
    all_edges = graph.edges(1 + max(members), 0, 0)
    edges = {position[i]: tuple(position[j] for j in all_edges[i] if j in position) for i in members}
    out = graph.weights(len(members), edges)
    by_node = {members[i]: {members[j]: share for j, share in sorted(row.items())} for i, row in out.items()}
    return Round(by_node, by_node)  # Metropolis-Hastings weights are symmetric


def _connected(n: int, links: tuple[tuple[int, int], ...]) -> bool:
    group = list(range(n))

    def root(i: int) -> int:
        while group[i] != i:
            i = group[i]
        return i

    for i, j in links:
        group[root(i)] = root(j)
    return len({root(i) for i in range(n)}) == 1


@dataclass(frozen=True)
class Mixing(Topology):
    """A given mixing matrix, the same in every round: ``Mixing(((0.5, 0.5), (0.5, 0.5)))``.

    Column i says how node i divides its mass. It must sum to 1, so that push-sum works. If the rows sum to 1 too, the
    matrix is doubly stochastic, as D-PSGD requires. The number of nodes is fixed: none may join or leave.

    Examples:
        >>> ob.Mixing(((0.75, 0.25), (0.25, 0.75))).spectral_gap(2) > 0
        True
    """

    shares: tuple[tuple[float, ...], ...] = ((1.0,),)
    """The square matrix ``W[to][from]``. Entries are at least 0, columns sum to 1, and the diagonal is positive."""

    def __post_init__(self) -> None:
        n = len(self.shares)
        require(self, "shares", n > 0 and all(len(row) == n for row in self.shares), "must be a square matrix")
        require(self, "shares", all(w >= 0 for row in self.shares for w in row), "must have no negative entry")
        for i in range(n):
            total = math.fsum(row[i] for row in self.shares)
            require(
                self, "shares", abs(total - 1) < 1e-9, f"column {i} sums to {total:.9g}: a node's shares must sum to 1"
            )
            require(self, "shares", self.shares[i][i] > 0, f"node {i} keeps nothing: make the diagonal positive")
        connected = torch.matrix_power((torch.tensor(self.shares) > 0).double(), n) > 0  # by paths of up to n edges
        require(self, "shares", bool(connected.all()), "is not strongly connected, so its parts would never agree")

    @property
    def doubly_stochastic(self) -> bool:  # type: ignore[override]
        return all(abs(math.fsum(row) - 1) < 1e-9 for row in self.shares)

    def check(self, n: int) -> None:
        super().check(n)
        if n != len(self.shares):
            refuse(self, "shares", f"{len(self.shares)} nodes", f"cannot have {n} workers: give it {len(self.shares)}")

    def edges(self, n: int, step: int, seed: int) -> Edges:
        self.check(n)
        return {i: tuple(j for j in range(n) if j != i and self.shares[j][i] > 0) for i in range(n)}

    def weights(self, n: int, edges: Edges) -> Mapping[int, Mapping[int, float]]:
        return {i: {i: self.shares[i][i]} | {j: self.shares[j][i] for j in edges[i]} for i in range(n)}
