"""Methods that the automatic mode of this release chose from, by their names."""

import offbeat as ob

for method in (
    ob.AllReduce(ob.SGD(0.05, momentum=0.9)),
    ob.DiLoCo(seconds=5, outer_lr=0.7, outer_momentum=0.8),
    ob.SparseLoCo(period=5),
    ob.ServerOptimizer(ob.DanaGA(), ob.AdamW(0.003), gain=ob.ByWorkers(1.0, 2), warmup=8),
):
    print(method.name, f"{ob.simulate(method, ob.tasks.Quadratic(), ob.Cluster(4), gradients=80).x.norm():.3f}")
