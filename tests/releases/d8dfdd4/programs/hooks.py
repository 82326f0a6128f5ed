"""Methods of one's own that override each hook, and call the hook of their base."""

from dataclasses import dataclass

import torch

import offbeat as ob


@dataclass(frozen=True)
class Momentum(ob.Master):
    def seat(self, x, shared):
        return shared, torch.zeros_like(x)

    def move(self, x, shared, mine, d, lr):
        v = 0.5 * mine + d
        return x - lr * v, shared, v


@dataclass(frozen=True)
class Headstart(ob.methods.DanaZero):
    def seat(self, x, shared):
        shared, mine = super().seat(x, shared)
        return shared + 1, mine + 1

    def unseat(self, shared, mine):
        return super().unseat(shared, mine) + 1


@dataclass(frozen=True)
class Halved(ob.Correction):
    def seat(self, memory, x):
        return torch.full_like(x, 0.5)

    def correct(self, memory, mine, stale):
        return mine * stale.g, memory, mine


@dataclass(frozen=True)
class Lenient(ob.methods.GapPenalty):
    def travel(self, t, stale):
        t, step = super().travel(t, stale)
        return t, 3 * step


class Seldom:
    def talks(self, step, draw):
        return step % 7 == 0 and super().talks(step, draw)


@dataclass(frozen=True)
class Rare(Seldom, ob.methods.DPSGD):
    pass


@dataclass(frozen=True)
class Farther(ob.methods.BMUF):
    def look(self, x, s):
        return x - 0.3 * s

    def reseat(self, slow, x):
        return super().reseat(slow, 0.5 * x)


for method in (
    Momentum(lr=0.05),
    Headstart(lr=0.01),
    ob.methods.ASGD(correction=Halved()),
    ob.methods.ASGD(correction=Lenient()),
    Rare(),
    ob.methods.SlowMo(Farther(period=2), period=2),
):
    cluster = ob.Cluster(4, events=(ob.Leave(at=5.0, worker=1),))
    print(f"{ob.simulate(method, ob.tasks.Quadratic(), cluster, gradients=60).x.norm():.6f}")
