"""Methods of each kind, with settings."""

import offbeat as ob

for method in (
    ob.methods.DiLoCo(period=5, outer_lr=0.4, outer_momentum=0.6),
    ob.methods.DecoupledDiLoCo(period=4, fragments=2),
    ob.methods.DanaZero(lr=0.05),
    ob.methods.SGP(),
):
    run = ob.simulate(method, ob.tasks.Digits(), ob.Cluster(4), gradients=80, batched=1)
    print(f"{method.name} {run.x.norm():.3f}")
