"""A run keeps the newest learning rates that a script has set, and each answer has them."""

import math

import pytest

from offbeat._base.formats import Corrupt
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.requests import AskEpoch, CheckIn, SharedLRs, ShareLRs
from offbeat.runtime.protocol.wire import frames as f

pytestmark = pytest.mark.quick

EARLY, LATE = SharedLRs(1, 30, 7, 1, (0.1,), (1.0,)), SharedLRs(2, 0, 1, 0, (0.01,), (0.1,))


def test_the_change_that_is_latest_in_the_run_holds_and_is_in_snapshots() -> None:
    run, resumed = Dispatcher(Leases()), Dispatcher(Leases())
    assert run.answer(0, CheckIn()).bulletin.shared_lrs is None
    assert run.state_dict()["rates"] is None
    for rates, newest in ((EARLY, EARLY), (LATE, LATE), (EARLY, LATE)):
        assert run.answer(0, ShareLRs(rates)).bulletin.shared_lrs == newest
    run.learn_lrs(None)  # as from a report without any
    resumed.load_state_dict(run.state_dict())
    assert resumed.answer(0, AskEpoch()).bulletin.shared_lrs == LATE


@pytest.mark.parametrize("rate", [-1.0, math.nan, math.inf])
def test_a_frame_with_an_invalid_rate_is_refused(rate: float) -> None:
    assert f.decode(f.encode(f.Progress(shared_lrs=LATE))) == f.Progress(shared_lrs=LATE)
    with pytest.raises(Corrupt):
        f.decode(f.encode(f.Progress(shared_lrs=LATE._replace(lrs=(rate,)))))
