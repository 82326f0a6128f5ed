"""A helper computes the main worker's function or does not help, and the run promises only what it has checked."""

import time
from contextlib import nullcontext, suppress
from itertools import count

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.shared_steps.worker.helping import HelperEngine
from offbeat.watch.status import RunStatus
from tests.shared_steps.test_script import DATA, Team
from tests.support.virtual_runs import compute
from tests.support.world import World
from tests.system.disaster.schedule import small_blocks

PROMISE = "The script trains as it would alone"


def plain(model, x, worker, step):
    return model(x).square().mean()


def nothing(model, worker):
    pass


def train(team, worker, loss_of=plain, data=DATA, epochs=1, scaler=None, after_epoch=nothing, after_step=nothing):
    replica = team.replica(worker)
    replica.share_steps(scaler)
    scaler = scaler or torch.amp.GradScaler("cpu", enabled=False)
    for _ in replica.epochs(epochs):
        for micro_batches in replica.shard(data, accumulate=4):
            for x in micro_batches:
                team.computed[worker] += 1
                compute(replica, 1.0)
                with suppress(torch.OutOfMemoryError):
                    scaler.scale(loss_of(replica.model, x, worker, replica.global_step) / 4).backward()
            scaler.step(replica)
            scaler.update()
            after_step(replica.model, worker)
        after_epoch(replica.model, worker)
    replica.finish()
    return replica.model.weight.detach()


def share_of_guest(team):
    return RunStatus(team.run.server.status()).shares.get(1, 0.0)


@pytest.mark.parametrize("bits", [32, 2])
def test_a_helper_with_another_loss_is_named_and_the_others_go_on(clock, bits):
    def loss_of(model, x, worker, step):
        return plain(model, x, worker, step) * (3 if worker == 1 else 1)

    team = Team(clock, ob.AddedMoves(bits=bits), "always")
    main, *_ = clock.map(lambda worker: train(team, worker, loss_of), range(3))
    assert team.has_said(
        "the gradient of worker 1 differs from its own by 200 % on the same micro-batch, most in weight"
    )
    assert not team.has_said("worker 2 differs")
    assert share_of_guest(team) == 0 < team.computed[2] - 36
    if bits == 32:
        torch.testing.assert_close(main, train(team, None))


def test_a_helper_that_freezes_other_weights_does_not_help_while_it_does(clock):
    def loss_of(model, x, worker, step):
        model.bias.requires_grad_(not (worker and 7 < step < 10))
        return plain(model, x, worker, step)

    team = Team(clock)
    main, _ = clock.map(lambda worker: train(team, worker, loss_of), range(2))
    assert team.has_said("requires_grad of bias is set at only one")
    assert share_of_guest(team) > 0.3
    torch.testing.assert_close(main, train(team, None))


class Masked(torch.utils.data.TensorDataset):
    def __getitem__(self, index):
        return self.tensors[0][index] * torch.randint(2, (40,))


@pytest.mark.parametrize(
    ("kind", "words"),
    [("dropout", PROMISE), ("masks", PROMISE), ("noise", "another gradient each time")],
)
def test_random_numbers_raise_no_false_alarm(clock, monkeypatch, kind, words):
    def with_own_stream(world):
        state = torch.get_rng_state()
        suspend(world)
        torch.set_rng_state(state)

    suspend = World.suspend
    monkeypatch.setattr(World, "suspend", with_own_stream)
    noise, calls = torch.Generator(), count()

    def loss_of(model, x, worker, step):
        if kind == "noise":
            x = x + torch.randn(x.shape, generator=noise.manual_seed(next(calls)))
        return plain(model, nn.functional.dropout(x, 0.5 * (kind == "dropout")), worker, step)

    def script(worker):
        return train(team, worker, loss_of, Masked(DATA) if kind == "masks" else DATA)

    team = Team(clock)
    clock.map(script, range(2))
    assert team.has_said(words)
    assert team.has_said(PROMISE) == (kind != "noise")
    assert share_of_guest(team) == 0 if kind == "noise" else share_of_guest(team) > 0.4


@pytest.mark.parametrize("resets", [False, True], ids=["through the epoch", "within a step"])
def test_with_carried_state_the_main_worker_goes_on_alone_and_in_order(clock, resets):
    def loss_of(model, x, worker, step):
        index = int((x == DATA).all(2).all(1).nonzero())
        before = 0.0 if resets and index % 4 == 0 else hidden.get(worker, 0.0)
        out = (model(x) + 0.5 * before).tanh()
        hidden[worker] = out.detach()
        order.extend([] if worker else [index])
        return (out - 0.5).square().mean()

    team, hidden, order = Team(clock), {}, []
    clock.map(lambda worker: train(team, worker, loss_of), range(3))
    assert team.has_said("so worker 0 goes on alone. Look for carried state")
    assert team.has_said("No step is affected")
    assert not team.has_said(PROMISE)
    assert share_of_guest(team) == 0
    assert order == list(range(len(DATA)))


def test_helpers_do_not_return_when_no_state_seems_to_be_carried_any_more(clock):
    def loss_of(model, x, worker, step):
        out = model(x) + 0.5 * hidden.get(worker, 0.0) * (step < 4)
        hidden[worker] = out.detach()
        return out.square().mean()

    team, hidden = Team(clock), {}
    clock.map(lambda worker: train(team, worker, loss_of), range(2))
    assert share_of_guest(team) == 0


def along_gradient(model, x, worker, step):
    """As adversarial training does."""
    return plain(model, x if model.weight.grad is None else x + 3 * model.weight.grad[0], worker, step)


@pytest.mark.parametrize("is_exact", [False, True])
def test_a_read_of_the_accumulated_gradient_is_named_and_stops_the_helpers(clock, is_exact):
    team = Team(clock, is_exact=is_exact)
    main, _ = clock.map(lambda worker: train(team, worker, along_gradient), range(2))
    assert team.has_said("Look for .grad or clipping inside the loop")
    assert not team.has_said(PROMISE)
    assert torch.equal(main, train(team, None, along_gradient))
    assert share_of_guest(team) == 0


@pytest.mark.parametrize("workers", [2, 4])
def test_audits_go_on_for_the_whole_run_within_their_budget_and_the_summary_counts_them(clock, workers):
    team = Team(clock, wish="always")
    clock.map(lambda worker: train(team, worker, data=DATA.repeat(20, 1, 1)), range(workers))
    trace = team.run.trace()
    seconds = trace.column("seconds").diff()[5:]
    assert 0.012 < 1 - float(seconds.median() / seconds.mean()) <= 0.02
    audits = trace.column("audits").nan_to_num()
    assert audits[-170:].sum() >= workers - 1
    value, words = trace.throughput().sentences()["audits"]
    assert f"{value} {words}".startswith(f"{audits.sum():.0f} found no difference")


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda model, loss: setattr(model, "seen", getattr(model, "seen", 0) + 1), "model.seen"),
        (lambda model, loss: vars(model).setdefault("sums", {"loss": []})["loss"].append(loss), "model.sums['loss']"),
        (lambda model, loss: model.teacher.data.add_(1e-3), "the frozen parameter teacher"),
        (lambda model, loss: model.bias.data.mul_(0.99), "the parameter bias"),
        (lambda model, loss: vars(model).update(last=loss, began=time.perf_counter()), None),
    ],
)
def test_state_that_each_micro_batch_advances_is_named_and_stops_the_helpers(clock, change, name):
    def loss_of(model, x, worker, step):
        change(model, float(x[0, 0]))
        return plain(model, x, worker, step)

    class Taught(nn.Linear):
        def __init__(self, *sizes):
            super().__init__(*sizes)
            self.teacher = nn.Parameter(torch.zeros(3), requires_grad=False)

    team = Team(clock)
    team.layer = Taught
    clock.map(lambda worker: train(team, worker, loss_of), range(2))
    assert team.has_said(f"each micro-batch changes {name or ''}") == bool(name)
    assert team.has_said(PROMISE) == (share_of_guest(team) > 0) == (not name)


@pytest.mark.parametrize("has_scaler", [0, 1], ids=["main worker", "helper"])
def test_only_one_worker_needs_a_scaler(clock, has_scaler):
    team = Team(clock)
    scalers = [torch.amp.GradScaler("cpu", growth_interval=5, enabled=worker == has_scaler) for worker in range(2)]
    main, _ = clock.map(lambda worker: train(team, worker, scaler=scalers[worker]), range(2))
    assert share_of_guest(team) > 0.4
    torch.testing.assert_close(main, train(team, None))


@pytest.mark.parametrize("first", [0, 13], ids=["in its first job", "later"])
def test_a_helper_gets_no_size_again_at_which_it_has_failed(clock, first):
    def loss_of(model, x, worker, step):
        if worker and len(x) > 4:
            failures.append(step)
            raise torch.OutOfMemoryError
        return plain(model, x, worker, step)

    team, failures = Team(clock), []
    data = [x.repeat(1 + (k >= first and k % 3 == 0), 1)[:5] for k, x in enumerate(DATA)]
    main, _ = clock.map(lambda worker: train(team, worker, loss_of, data), range(2))
    assert len(set(failures)) == 1
    assert team.has_said("as when it runs out of memory")
    assert share_of_guest(team) > 0.35
    torch.testing.assert_close(main, train(team, None, data=data))


def test_an_error_that_ends_a_helper_is_named_and_its_size_remembered(clock):
    def steps_of(replica):
        yield from replica.shard(data, accumulate=4)

    def script(worker):
        with team.replica(worker) as replica:
            replica.share_steps()
            steps = steps_of(replica)  # which outlives the error
            for micro_batches in steps:
                for x in micro_batches:
                    if worker and len(x) > 4:
                        raise torch.OutOfMemoryError
                    compute(replica, 1.0)
                    replica.model(x).square().mean().backward()
                replica.step()

    team, data = Team(clock), [x.repeat(1 + (k > 12 and k % 3 == 0), 1)[:5] for k, x in enumerate(DATA)]
    main = clock.start(script, 0)
    with pytest.raises(torch.OutOfMemoryError):
        script(1)
    script(1)
    main.result()
    assert team.has_said("its script has ended with OutOfMemoryError")
    assert team.has_said("It now gets only smaller ones")


def summing(team, worker, epochs, factor=1.0, data=DATA[:48], records=True):
    """Returns each epoch's sum of the data."""
    replica, sums = team.replica(worker), []
    replica.share_steps()
    for _ in replica.epochs(epochs):
        total = 0.0
        for micro_batches in replica.shard(data, accumulate=4):
            for x in micro_batches:
                compute(replica, 1.0)
                (plain(replica.model, x, worker, 0) * (factor if worker else 1) / 4).backward()
                total += float(x.square().sum())
                micro_batches.record(square=x.square().sum())
            replica.step()
        sums.append(replica.reduce("square" if records else total))
    replica.finish()
    return sums


@pytest.mark.parametrize("factor", [1.3, 3.0])
def test_short_epochs_with_sums_are_audited_from_the_first_job_on(clock, factor):
    team = Team(clock)
    clock.map(lambda worker: summing(team, worker, 3, factor), range(2))
    assert team.has_said("worker 1 differs")
    assert share_of_guest(team) == 0


def test_a_sum_of_records_has_audited_micro_batches_once(clock):
    team = Team(clock)
    main, guest = clock.map(lambda worker: summing(team, worker, 2, data=DATA), range(2))
    assert main == guest == pytest.approx(summing(team, None, 2, data=DATA), rel=1e-6)
    assert share_of_guest(team) > 0.2
    assert not team.has_said("estimate")


def test_a_sum_in_a_variable_with_audits_in_it_is_refused(clock):
    team = Team(clock)
    with pytest.raises(ob.RunRefused, match="compute some micro-batches twice"):
        clock.map(lambda worker: summing(team, worker, 1, data=DATA, records=False), range(2))


def taught(model, x, worker, step):
    return (model(x) - nn.functional.linear(x, getattr(model, "teacher", torch.ones(20, 40)))).square().mean()


def average(model, worker):
    model.teacher = getattr(model, "teacher", torch.ones(20, 40)).lerp(model.weight.detach(), 0.2)


def merge(model, worker):
    """As ReLoRA does."""
    with torch.no_grad():
        model.teacher = getattr(model, "teacher", torch.ones(20, 40)) - model.weight
        model.weight.zero_()


def average_through_a_view(model, worker):
    model.teacher = getattr(model, "teacher", torch.ones(20, 40)).lerp(model.view, 0.2)


class Viewed(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.view = self.weight.detach()


@pytest.mark.parametrize("in_blocks", [False, True])
@pytest.mark.parametrize("hook", [average, merge, average_through_a_view])
def test_a_helpers_code_after_a_step_sees_the_weights_after_it(clock, hook, in_blocks):
    team = Team(clock)
    team.layer = Viewed if hook is average_through_a_view else nn.Linear
    with small_blocks(128) if in_blocks else nullcontext():
        main, _ = clock.map(lambda worker: train(team, worker, taught, after_step=hook), range(2))
        torch.testing.assert_close(main, train(team, None, taught, after_step=hook))
    assert share_of_guest(team) > 0.4


def test_a_helper_whose_code_reads_no_weight_after_a_step_does_not_wait_for_it(clock, monkeypatch):
    waits = []
    monkeypatch.setattr(HelperEngine, "follow_step", lambda *_: waits.append(1))
    team = Team(clock)
    clock.map(lambda worker: train(team, worker, after_step=lambda model, _: model.zero_grad()), range(2))
    assert share_of_guest(team) > 0.4
    assert not waits


def test_a_helper_that_reads_its_weights_goes_on_when_the_main_worker_has_left(clock):
    def script(worker):
        replica = team.replica(worker)
        replica.share_steps()
        for micro_batches in replica.shard(DATA, accumulate=4):
            for x in micro_batches:
                compute(replica, 1.0)
                replica.model(x).square().mean().backward()
            if replica.global_step == 5 and not worker:
                return replica.leave(done=False)
            replica.step()
            began = clock.world.now
            replica.model.weight.sum()
            if replica.global_step == 6:
                break
        return clock.world.now - began

    team = Team(clock)
    assert clock.map(script, range(2))[1] < 2


def test_a_helper_that_reads_its_optimizers_state_learns_why_there_is_none(clock):
    def script(worker):
        torch.manual_seed(0)
        model = nn.Linear(40, 20)
        optimizer = torch.optim.Adam(model.parameters())
        replica = ob.Replica(model, optimizer=optimizer, rendezvous=team.run.rendezvous(worker, "guest" * worker))
        replica.share_steps()
        for micro_batches in replica.shard(DATA[:16], accumulate=4):
            for x in micro_batches:
                compute(replica, 1.0)
                model(x).square().mean().backward()
            replica.step()
            with pytest.raises(KeyError, match=r"exp_avg: .* it is a helper") if worker else nullcontext():
                optimizer.state[model.weight]["exp_avg"]
        replica.finish()
        return optimizer.state

    team = Team(clock)
    _, state = clock.map(script, range(2))
    assert (dict(state), state.default_factory) == ({}, dict)
    assert team.has_said("its optimizer takes no step and has no state")


def halved(team, worker, loss_of, parts=2):
    """Worker 1 has smaller micro-batches. An epoch's last step is short."""
    replica, parts = team.replica(worker), parts if worker == 1 else 1
    replica.share_steps()
    loader = torch.utils.data.DataLoader(DATA.flatten(0, 1)[:378], 4 // parts)
    for _ in replica.epochs(2):
        for micro_batches in replica.shard(loader, accumulate=4 * parts):
            for x in micro_batches:
                compute(replica, 1.0 / parts)
                (loss_of(replica.model, x) / len(micro_batches)).backward()
            replica.step()
    replica.finish()
    return replica.model.weight.detach()


class Dropping(nn.Linear):
    def __init__(self, *sizes):
        super().__init__(*sizes)
        self.dropout = nn.Dropout(0.2)


@pytest.mark.parametrize(("wish", "parts"), [("auto", 2), ("always", 4)])
def test_a_guest_with_smaller_micro_batches_helps_if_that_gives_the_same_gradient(clock, wish, parts):
    team, loss_of = Team(clock, wish=wish), lambda model, x: model(x).square().mean()
    main, _ = clock.map(lambda worker: halved(team, worker, loss_of, parts), range(2))
    torch.testing.assert_close(main, halved(team, None, loss_of))
    assert share_of_guest(team) > 0.4


def test_dropout_does_not_keep_such_a_guest_from_helping(clock):
    team = Team(clock)
    team.layer = Dropping
    clock.map(lambda worker: halved(team, worker, lambda model, x: model(model.dropout(x)).square().mean()), range(2))
    assert share_of_guest(team) > 0.4


def test_such_a_guest_stands_by_if_the_examples_of_a_micro_batch_depend_on_each_other(clock):
    team, loss_of = Team(clock), lambda model, x: model(x - 0.2 * x.mean(0)).square().mean()
    main, *_ = clock.map(lambda worker: halved(team, worker, loss_of), range(3))
    torch.testing.assert_close(main, halved(team, None, loss_of))
    assert team.has_said("worker 1 has smaller micro-batches, and the gradient of 2 of those differs")
    assert share_of_guest(team) == 0 < 0.4 < RunStatus(team.run.server.status()).shares[2]
