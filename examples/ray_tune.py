"""Ray Tune searches for the learning rate and momentum of DANA with 16 simulated workers.

pip install '.[tasks]' 'ray[tune]'
python examples/ray_tune.py [TRIALS]
"""

import sys
from pathlib import Path

from ray import tune

import offbeat as ob


def trial(config: dict[str, float]) -> dict[str, float]:
    try:
        run = ob.simulate(ob.methods.DanaZero(**config), ob.tasks.Digits(), ob.Cluster(16), gradients=2000)
    except ob.Diverged:
        return {"accuracy": 0.0}
    return run.summary()


if __name__ == "__main__":
    tuner = tune.Tuner(
        trial,
        param_space={"lr": tune.loguniform(1e-3, 0.3), "momentum": tune.uniform(0.5, 0.95)},
        tune_config=tune.TuneConfig(
            metric="accuracy", mode="max", num_samples=int(sys.argv[1]) if sys.argv[1:] else 20
        ),
        run_config=tune.RunConfig(storage_path=str(Path("runs/tune").absolute())),
    )
    best = tuner.fit().get_best_result()
    print(f"best accuracy: {best.metrics['accuracy']:.1%} with {best.config}")
