"""The step number, the limit, intervals and sums are those of the run, whatever the number of workers."""

import contextlib

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

import offbeat as ob
from offbeat.runtime.protocol.config import RunConfig
from tests.support.virtual_runs import compute

METHODS = {"automatic": ob.AddedMoves(), "server": ob.GapAware(), "peers": ob.methods.LocalSGD(period=2)}
DATA = list(range(20))


def join(run=None, worker=0, method=METHODS["automatic"], **options):
    ob.per_worker("data")  # all gradients are equal
    model = nn.ParameterDict({"w": torch.zeros(3)})
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    return ob.Replica(model, method, optimizer=optimizer, rendezvous=run and run.rendezvous(worker), **options)


def step(replica):
    replica.model["w"].sum().backward()
    compute(replica, 0.02)
    replica.step()


def launch(clock, name, work, **options):
    """The run, and the results of ``work`` at each of three workers; of one without a run for the ``name`` "alone"."""
    if name == "alone":
        with join(**options) as replica:
            return None, [work(replica)]
    run, joined = clock.serve(RunConfig(METHODS[name], workers=3, beat=0.05)), clock.barrier(3)

    def script(worker):
        with join(run, worker, METHODS[name], **options) as replica:
            joined()
            return work(replica)

    results = clock.map(script, range(3))
    run.join()
    return run, results


PATHS = pytest.mark.parametrize("name", ["alone", *METHODS])


@PATHS
@pytest.mark.parametrize("breaks", [False, True], ids=["without a break", "with the script's break"])
def test_the_run_ends_at_max_steps_and_the_main_worker_sees_each_interval(clock, name, breaks):
    def work(replica):
        count, seen = 0, []
        for _ in replica.epochs(9):
            for _ in replica.shard(DATA):
                step(replica)
                count, seen = count + 1, seen + replica.every(15)
                if breaks and replica.global_step >= 50:
                    break
        return count, seen, replica.global_step

    run, results = launch(clock, name, work, max_steps=50)
    counts, seen, last = zip(*results, strict=True)
    assert sum(counts) == 50
    assert list(seen) == [[15, 30, 45, 50], [], []][: len(seen)]
    assert set(last) == {50}
    assert run is None or (run.state.leases.expected, run.trace().shortfalls) == (50, [])


@PATHS
def test_before_the_step_an_interval_begins_at_0_and_two_places_get_the_same(clock, name):
    def work(replica):
        seen = []
        for _ in replica.steps(41):
            seen += replica.every(10)
            assert replica.every(10) == replica.every(10)
            step(replica)
        return seen

    assert launch(clock, name, work)[1][0] == [0, 10, 20, 30, 40]


@pytest.mark.parametrize("method", [METHODS["automatic"], METHODS["server"]], ids=["automatic", "server"])
@pytest.mark.parametrize(("is_early", "expected"), [(True, [0, 20, 39]), (False, [20, 40])], ids=["before", "after"])
def test_a_minibatch_that_comes_back_after_the_last_one_adds_no_step(clock, method, is_early, expected):
    run, joined = clock.serve(RunConfig(method, workers=2, beat=0.05)), clock.barrier(2)
    taken, seen = [], []

    def script(worker):
        replica = join(run, worker, method)
        joined()
        with contextlib.closing(iter(replica.steps(40))) as steps:
            for number in steps:
                if worker:
                    clock.wait_until(lambda: 39 in taken, "the last minibatch")
                    break
                seen.extend(replica.every(20) if is_early else [])
                step(replica)
                seen.extend([] if is_early else replica.every(20))
                taken.append(number)
                if number == 39:
                    run.wait_until(lambda: 1 not in run.state.sessions, "the other worker to leave")
        replica.leave(done=not worker)

    clock.map(script, range(2))
    run.join()
    assert sorted(taken) == list(range(40))
    assert taken[-1] != 39
    assert seen == expected
    assert not [text for text in run.notices() if "missed" in text]


@pytest.mark.parametrize("is_launched", [False, True])
def test_the_step_stays_where_the_script_has_stopped_the_run(clock, is_launched):
    replica = join(clock.serve(RunConfig(METHODS["automatic"])) if is_launched else None)
    for _ in replica.epochs(3):
        for _ in replica.shard(DATA):
            step(replica)
            if replica.global_step == 25:
                replica.stop()
                last = 25
            elif replica.global_step > 25:  # of minibatches that the worker had already
                last = replica.global_step
    assert replica.global_step == last < 40
    replica.leave()


def test_a_script_that_continues_from_its_checkpoint_gets_no_earlier_interval():
    replica, seen = join(), []
    for _ in replica.epochs(2, 3):
        for _ in replica.shard(DATA):
            step(replica)
            seen += replica.every(15)
    assert seen == [45, 60]


def test_a_restarted_main_worker_makes_up_for_its_last_intervals_and_gets_its_objects_back(clock):
    run, seen = clock.serve(RunConfig(METHODS["automatic"], workers=2, beat=0.05)), []

    def script(worker, until=None):
        replica, kept, scaler = join(run, worker), {"best": 9.0}, torch.amp.GradScaler("cpu", init_scale=8.0)
        replica.register_for_checkpointing(kept, scaler)
        began_with = dict(kept), scaler.get_scale()
        with contextlib.closing(iter(replica.steps(40))) as steps:
            for number in steps:
                if number == until:
                    break
                step(replica)
                for due in replica.every(10):
                    seen.append(due)
                    kept["best"] = np.float64(1 / due)
                    scaler.load_state_dict(scaler.state_dict() | {"scale": 2.0})
        replica.leave(done=until is None)
        return began_with

    assert script(0, until=12) == ({"best": 9.0}, 8.0)
    assert script(1) == ({"best": 0.1}, 2.0)
    assert (seen, run.state.leases.used) == ([10], 39)
    assert script(0) == ({"best": 0.1}, 2.0)
    run.join()
    assert seen == [10, 30, 40]  # the model is too far from that of step 20


def test_the_last_minibatch_is_kept_although_one_reserve_would_cover_the_last_epoch(clock):
    method = ob.AddedMoves(seconds=30.0)
    run = clock.serve(RunConfig(method, workers=1, beat=0.05, linger=1.0))
    replica = join(run, 1, method)
    for _ in replica.epochs(3):
        for _ in replica.shard(DATA):
            step(replica)
            replica.every(7)
    assert run.state.leases.used == 59
    replica.leave()


def test_a_run_ends_without_its_last_minibatch_if_the_main_worker_stays_away(clock):
    run = clock.serve(RunConfig(METHODS["automatic"], workers=2, beat=0.05, linger=0.2))
    with join(run, 1) as replica:
        for _ in replica.steps(10):
            step(replica)
            replica.every(5)
    run.join()
    assert run.state.leases.used == 9


def test_registered_objects_come_back_when_the_run_is_resumed(clock):
    config = RunConfig(METHODS["automatic"], beat=0.05)
    replica, kept = join(run := clock.serve(config)), {"losses": []}
    replica.register_for_checkpointing(kept)
    for _ in replica.steps(3):
        step(replica)
    kept["losses"] = [torch.ones(2), "text"]
    replica.leave(done=False)
    run.stop()
    with join(clock.serve(config, resume=True)) as replica:
        replica.register_for_checkpointing(again := {})
    assert str(again) == str(kept)


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (lambda replica: replica.register_for_checkpointing(0.5), "or a dictionary of numbers"),
        (lambda replica: replica.register_for_checkpointing({"a": range}), "has other things than numbers"),
        (lambda replica: replica.register_for_checkpointing({"a": torch.ones(10**5)}), "save it to a file of your own"),
        (lambda replica: replica.every(0), "steps = 0"),
        (lambda replica: replica.reduce(1.0), "no pass has ended"),
        (lambda replica: replica.reduce(1.0, "max"), "reduction = 'max'"),
        (lambda replica: replica.reduce([1.0]), "must be a number"),
        (lambda replica: replica.moving_average(99), "decay = 99"),
        (lambda replica: replica.moving_average(0.9, replica.model), "must be a torch.optim.swa_utils.AveragedModel"),
        (lambda replica: replica.steps(3, data=object()), "data has a object"),
        (lambda replica: replica.steps(-1, 3), "start = -1"),
        (lambda replica: replica.load_data_state({"epoch": 3}), r"must be what data_state\(\) has returned"),
        (lambda replica: join(max_steps=0), "max_steps = 0"),
    ],
)
def test_bad_arguments_are_named(call, text):
    with join() as replica, pytest.raises(ValueError, match=text):
        call(replica)


@pytest.mark.parametrize("name", ["alone", "automatic", "server"])
def test_sums_and_means_cover_all_minibatches(clock, name):
    def work(replica):
        mine = []
        for number in replica.shard(DATA):
            step(replica)
            mine.append(number)
        total = replica.reduce(torch.tensor([sum(mine), len(mine)])).tolist()
        return total, replica.reduce(sum(mine) / max(1, len(mine)), "mean")

    for total, mean in launch(clock, name, work)[1]:
        assert (total, mean) == ([190, 20], pytest.approx(9.5))


def test_on_request_a_sum_does_not_wait_for_a_slow_worker_but_estimates_its_part(clock):
    run = clock.serve(RunConfig(METHODS["server"], workers=2, beat=0.05))
    fast, slow = (join(run, worker, METHODS["server"]) for worker in range(2))
    run.let_others_begin()
    next(held := iter(slow.shard(DATA)))
    count = 0
    for _ in fast.shard(DATA):
        step(fast)
        count += 1
    assert count < 20
    assert fast.reduce(3 * count, wait=0.01) == 60
    held.close()


@pytest.mark.parametrize("fate", ["returns", "dies", "goes on"])
def test_a_sum_waits_for_a_slow_worker_and_says_if_its_part_never_comes(clock, fate, caplog):
    run = clock.serve(RunConfig(METHODS["server"], workers=2, beat=0.05))
    fast, slow = (join(run, worker, METHODS["server"]) for worker in range(2))
    run.let_others_begin()
    next(held := iter(slow.shard(DATA)))
    step(slow)
    count = sum(step(fast) is None for _ in fast.shard(DATA))
    total = clock.start(fast.reduce, count)
    clock.sleep(0.3)
    assert not total.done()
    if fate == "dies":
        slow.leave(done=False)
    else:
        own = 1 + sum(step(slow) is None for _ in held)
        assert slow.reduce(100 * own) == count + 100 * own if fate == "returns" else next(iter(slow.shard(DATA))) == 0
    assert total.result() == (count + 100 * own if fate == "returns" else 20)
    assert (f"an estimate from {count} of 20 minibatches, because no value has come from worker 1" in caplog.text) == (
        fate != "returns"
    )
    held.close()


@pytest.mark.parametrize("name", ["alone", "automatic", "server"])
def test_sums_of_integers_are_exact(clock, name):
    large = 2**55 + 1

    def work(replica):
        count = sum(step(replica) is None for _ in replica.shard(DATA))
        return replica.reduce(count * large), replica.reduce(torch.tensor([count * (2**24 + 1)], dtype=torch.int32))

    for number, tensor in launch(clock, name, work)[1]:
        assert (number, tensor.tolist(), tensor.dtype) == (20 * large, [20 * (2**24 + 1)], torch.int64)


def test_a_sum_is_exact_or_says_so_under_a_method_whose_rounds_need_each_worker(clock, caplog):
    def work(replica):
        return replica.reduce(sum(number for number in replica.shard(DATA) if step(replica) is None))

    for worker, total in enumerate(launch(clock, "peers", work)[1]):
        assert total == 190 or f"worker {worker}: its sum over pass 0 is" in caplog.text


@PATHS
def test_steps_begin_at_a_start_and_each_worker_learns_of_all_new_ones(clock, name):
    def work(replica):
        mine, new, due = [], [], []
        for number in replica.steps(12, 41):
            step(replica)
            mine, new, due = [*mine, number], [*new, *replica.new_steps()], due + replica.every(10)
        return mine, [*new, *replica.new_steps()], due

    mine, new, due = zip(*launch(clock, name, work)[1], strict=True)
    assert sorted(number for numbers in mine for number in numbers) == list(range(12, 41))
    assert all(steps == list(range(13, 42)) for steps in new)
    assert due[0] == [20, 30, 40, 41]


def test_alone_the_moving_average_is_that_of_torch():
    replica = join()
    ours, theirs = replica.moving_average(0.9), AveragedModel(replica.model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    for _ in replica.steps(12):
        step(replica)
        for average in ours, theirs:
            average.update_parameters(replica.model)
    assert torch.equal(ours.module["w"], theirs.module["w"])


def test_the_moving_average_of_a_model_with_batch_norm_can_be_evaluated_within_a_pass(clock):
    run, model = (
        clock.serve(RunConfig(METHODS["automatic"], beat=0.05)),
        nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2)),
    )
    with ob.Replica(
        model, optimizer=torch.optim.SGD(model.parameters(), 0.1), default=ob.AddedMoves(), rendezvous=run.rendezvous(0)
    ) as replica:
        average = replica.moving_average(0.5).eval()
        for x in replica.shard(torch.randn(6, 4, 2)):
            model(x).square().mean().backward()
            replica.step()
            average.update_parameters(model)
            average(x)
    run.join()
    torch.testing.assert_close(torch.load(run.folder / "average.pt"), average.module.state_dict())
    assert (run.state.leases.used, run.trace().shortfalls) == (6, [])


@pytest.mark.parametrize("name", ["automatic", "peers"])
def test_the_moving_average_spans_the_steps_of_the_run_and_is_in_the_result(clock, name):
    """Its weights follow a clock that shows the run's step, so that their lag is its span: 9 steps, or 27 for three
    workers that count their own."""

    def work(replica):
        clock, average = (
            nn.ParameterDict({"w": torch.zeros(3)}),
            replica.moving_average(0.9, AveragedModel(replica.model)),
        )
        for _ in replica.steps(240):
            step(replica)
            clock["w"].data.fill_(replica.global_step)
            average.update_parameters(clock)
        return float(clock["w"][0].detach()), float(average.module["w"][0].detach())

    run, results = launch(clock, name, work)
    assert all(0 <= last - average <= 9.001 for last, average in results)
    assert float(torch.load(run.folder / "average.pt")["w"][0]) in [average for _, average in results]
    assert list(torch.load(run.folder / "model.pt")) == ["w"]


@pytest.mark.parametrize("other", [torch.arange(9).flip(0), torch.arange(9.0).flip(0), "other", np.arange(8)], ids=str)
def test_a_worker_that_draws_from_other_data_is_refused_and_the_host_says_so(clock, other):
    run = clock.serve(RunConfig(METHODS["server"], workers=2, beat=0.05))
    first, second = (join(run, worker, METHODS["server"]) for worker in range(2))
    data = {"text": "text", "tokens": torch.arange(9), "pixels": [torch.arange(9.0)]}
    next(iter(first.steps(5, data=data)))
    second.steps(5, data=data | {"pixels": [np.arange(9.0) + 1e-7]})
    key = "text" if isinstance(other, str) else "pixels" if other.dtype == torch.float32 else "tokens"
    with pytest.raises(ValueError, match="the data differ"):
        second.steps(5, data=data | {key: other})
    second.leave(done=False)
    clock.wait_until(
        lambda: "worker 1: it is refused, because its data differ from the run's" in run.log_lines, "the host"
    )


@pytest.mark.parametrize("rows", [40, 50_000])
@pytest.mark.parametrize("change", [lambda x: -x, lambda x: x[:, [1, 0, 2]]], ids=["sign", "columns"])
def test_drawn_data_with_other_signs_or_in_another_order_are_refused(clock, change, rows):
    run, table = clock.serve(RunConfig(METHODS["server"], workers=2, beat=0.05)), torch.randn(rows, 3)
    first, second = (join(run, worker, METHODS["server"]) for worker in range(2))
    next(iter(first.steps(5, data=[1000 * table, table])))
    second.steps(5, data=[1000 * table, table * (1 + 1e-5 * torch.randn(rows, 3))])
    with pytest.raises(ValueError, match="the data differ"):
        second.steps(5, data=[1000 * table, change(table)])


def test_the_start_is_saved_if_another_worker_steps_first_in_a_loop_without_passes(clock):
    run = clock.serve(RunConfig(METHODS["server"], workers=2, every=1e6))
    main, other = (join(run, worker, METHODS["server"]) for worker in range(2))
    step(other)
    step(main)
    assert run.wait_until(lambda: list(run.folder.glob("snapshots/*.snapshot")), "the first snapshot")
