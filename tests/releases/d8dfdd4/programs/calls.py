"""Arguments, members and modules that have other names now."""

import pickle

import torch
from offbeat.runtime.place import Place

import offbeat as ob
from offbeat.tasks import Entry, Flat

task = ob.tasks.Digits()
for settings in ({"lanes": 1, "abreast": 1}, {"lanes": 4, "abreast": None}, {"lanes": 1, "abreast": 2}):
    print(f"{ob.simulate(ob.methods.ASGD(lr=0.05), task, ob.Cluster(4), gradients=12, **settings).x.norm():.3f}")

other = task.reseeded(1)
print(other.seed, other.kin() is task.kin(), task.apart().grad(task.x0(), 0, 0)[0].equal(task.grad(task.x0(), 0, 0)[0]))
print(isinstance(ob.tasks.catalogue()[0], Entry), ob.Straggler(0, 2.0, end=1.0).meets(ob.Straggler(1, 2.0, start=2.0)))

grid = ob.Grid(("asgd",), ob.tasks.Quadratic(), workers=(2,), seeds=(0, 1), gradients=10)
print(grid.lanes(), grid.batches(lanes={2: 2}), grid.prepare(grid.keys[1], lanes=1).trace.header["seed"])
print(pickle.loads(b"coffbeat.engines.speed\nFixed\n.") is ob.Fixed)

model = torch.nn.Linear(2, 1)
flat = Flat(model)
flat.write(torch.tensor([1.0, 2.0, 3.0]))
for _ in range(2):
    model(torch.tensor([4.0, 5.0])).sum().backward()
    print(flat.read().tolist(), flat.gradient().tolist(), flat.grad.tolist())
flat.put_gradient(torch.ones(3))
print(model.bias.grad.tolist())
flat.zero_grad()
print(flat.gather().tolist())
flat.drop_grad()
print(model.bias.grad)

with ob.Replica(torch.nn.Linear(2, 1), ob.methods.ASGD(), place=Place.read({})) as replica:
    print(replica.team.size, replica.rule, type(replica.param_groups).__name__)
