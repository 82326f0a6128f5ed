"""A method of one's own, which keeps a vector for each worker."""

from dataclasses import dataclass

import torch

import offbeat as ob


@dataclass(frozen=True)
class Mine(ob.Master):
    def add_worker(self, x, shared):
        return shared, torch.zeros_like(x)

    def move(self, x, shared, mine, d, lr):
        v = 0.5 * mine + d
        return x - lr * v, shared, v


print(f"{ob.simulate(Mine(lr=0.05), ob.tasks.Digits(), ob.Cluster(4), gradients=80).x.norm():.3f}")
