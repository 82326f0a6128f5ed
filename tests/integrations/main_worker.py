"""Other workers wait until worker 0 has begun. A test in which they train without it lets it begin and go first."""

from typing import Any

from torch import nn

import offbeat as ob
from offbeat.integrations.trainers import Steps, expect_library_loop
from offbeat.replica.data.passes import PassPlan


def begin_and_go(run: Any, model: nn.Module, loader: Any, accumulate: int, stop: int | None = None) -> None:
    """Let worker 0 ask for the first minibatch, and leave without a step."""
    main = ob.Replica(model, rendezvous=run.rendezvous(0))
    next(steps := Steps(expect_library_loop(main), loader, 0, accumulate, PassPlan(stop=stop)))
    steps.close()
    main.leave(done=False)


def let_overtake(run: Any) -> None:
    """Let the workers that have joined leave the main one behind, as when its script has hung for an hour."""
    run.state.dispatcher.lead_limit.may_hold = False
