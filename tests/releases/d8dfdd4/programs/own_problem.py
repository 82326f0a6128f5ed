"""A problem of one's own that computes several gradients at once."""

from dataclasses import dataclass, replace

import torch

import offbeat as ob

used = set()


@dataclass(frozen=True)
class Bowl:
    seed: int = 0

    def x0(self):
        return torch.ones(3)

    def grad(self, x, worker, step):
        return x + self.seed, x.square().sum()

    def evaluate(self, x):
        return {"loss": float(x.square().sum())}

    def grads(self, points):
        used.add("grads")
        return tuple(map(torch.stack, zip(*(p.problem.grad(*p[1:]) for p in points), strict=True)))

    def kin(self):
        return Bowl

    def reseeded(self, seed):
        used.add("reseeded")
        return replace(self, seed=seed)

    def apart(self):
        used.add("apart")
        return self

    def room(self, point):
        return 4


for lanes, abreast in (4, 1), (1, 2):
    run = ob.simulate(ob.methods.ASGD(), Bowl(), ob.Cluster(4), gradients=20, lanes=lanes, abreast=abreast)
    print(f"{run.x.norm():.5f}")
ob.Grid(("asgd",), Bowl(), workers=(2,), seeds=(1,), gradients=10).header()
print(sorted(used))
