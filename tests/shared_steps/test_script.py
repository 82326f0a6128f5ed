"""`Replica.share_steps`: roles, codecs and mistakes. `tests.system.home.shared` has the failures."""

from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.errors import RunRefused
from offbeat.model.parameters import parameters_of
from offbeat.runtime.protocol.config import RunConfig
from offbeat.runtime.rendezvous import Rendezvous
from offbeat.shared_steps import pieces
from offbeat.shared_steps.buckets import BucketLayout
from offbeat.shared_steps.host import roles as sharing
from offbeat.shared_steps.pieces import Packer, scatter
from offbeat.watch.status import RunStatus
from tests.support.virtual_runs import compute
from tests.system.disaster.schedule import small_blocks

DATA = torch.randn(96, 4, 40, generator=torch.Generator().manual_seed(0))


class Team:
    """Scripts that train on `DATA`, and count what each worker computes."""

    layer = nn.Linear

    def __init__(
        self, clock, method=None, wish="auto", dtype=torch.float32, latency=0.0002, workers=None, is_exact=False
    ):
        clock.world.random_delay = lambda: latency
        size = {"has_invitation": True} if workers is None else {"workers": workers}
        self.run = clock.serve(RunConfig(method or ob.Automatic(), has_launcher=True, is_exact=is_exact, **size))
        self.wish, self.dtype = wish, dtype
        self.computed = Counter()

    def replica(self, worker):
        torch.manual_seed(0)
        model = self.layer(40, 20).to(self.dtype)
        place = None if worker is None else self.run.rendezvous(worker, "guest" * worker, share_steps=self.wish)
        return ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.5), rendezvous=place)

    def train(self, worker, accumulate=4, shares=True, until=None, data=DATA):
        replica = self.replica(worker)
        if shares:
            replica.share_steps()
        loader = torch.utils.data.DataLoader(data, max(1, 4 // accumulate))
        for micro_batches in replica.shard(loader, epoch=0, accumulate=accumulate):
            for x in micro_batches:
                self.computed[worker] += len(x)
                compute(replica, 1.0)
                (replica.model(x.to(self.dtype)).square().mean() / len(micro_batches)).backward()
            replica.step()
            if replica.global_step == until:
                return replica.leave(done=False)
        replica.finish()
        return next(replica.model.parameters()).detach().float()

    def relaunch(self, clock, wish="auto", **config):
        """Stop the run, and resume it with other flags."""
        self.run.stop()
        self.run = clock.serve(replace(self.run.server.config, **config), resume=True, restarted=True)
        self.wish = wish

    @property
    def steps(self):
        return self.run.state.records.steps

    def has_said(self, words):
        return sum(words in text for text in self.run.notices()) == 1


@pytest.mark.parametrize(
    ("bits", "dtype", "in_blocks", "error"),
    [
        (32, torch.float32, True, 1e-6),
        (32, torch.bfloat16, False, 0.01),
        (16, torch.float32, False, 1e-4),
        (8, torch.float32, True, 0.004),
        (5, torch.float32, False, 0.04),
        (2, torch.float32, True, 0.04),
        (2, torch.bfloat16, False, 0.04),
    ],
)
def test_each_coding_ends_near_the_lone_weights(clock, bits, dtype, in_blocks, error):
    with small_blocks(128) if in_blocks else nullcontext():
        team = Team(clock, ob.AddedMoves(bits=bits), "always", dtype)
        main, guest = clock.map(team.train, range(2))
        alone, start = team.train(None), team.replica(None).model.weight.detach()
    assert torch.equal(main, guest)
    assert (main - alone).norm() < error * (alone - start).norm()
    assert team.steps == {0: 24}
    assert RunStatus(team.run.server.status()).shares[1] == pytest.approx(0.5 * 22 / 24, abs=0.03)  # after its audit
    sent = sum(note.received for note in team.run.trace().traffic if note.worker == 1)
    assert sent < 26 * (820 * bits / 8 + 200) + 2 * 820 * 4


@pytest.mark.parametrize("wish", ["always", "never"])
def test_the_host_loads_its_kernels_before_the_first_step_and_only_for_shared_steps(clock, monkeypatch, wish):
    team, load, steps = Team(clock, ob.AddedMoves(bits=8), wish), Packer.kernels, []

    def kernels(packer, *device):
        if packer is team.run.state.mode.shared.packers.weight_deltas:
            steps.append(team.run.state.mode.shared.is_leading or team.steps.get(0, 0))
        return load(packer, *device)

    monkeypatch.setattr(pieces, "COMPILED", 100)
    monkeypatch.setattr(Packer, "kernels", kernels)
    main, guest = clock.map(team.train, range(2))
    assert steps[:1] == ([0] if wish == "always" else [])
    assert torch.equal(main, guest)


def test_a_user_can_ask_for_whole_steps(clock):
    team = Team(clock, wish="never")
    clock.map(team.train, range(2))
    assert team.has_said("since --share-steps never")
    assert team.steps[1] > 0
    assert team.steps[0] + team.steps[1] == 24


def test_a_long_run_trains_alone_while_its_link_is_bad(clock):
    team, data = Team(clock, latency=1.5), DATA.repeat(9, 1, 1)
    scripts = [clock.start(partial(team.train, data=data), worker) for worker in range(2)]
    clock.wait_until(lambda: team.steps.get(0, 0) >= 100, "steps of the main worker", seconds=1200)
    assert team.has_said("takes its steps alone")
    before = team.computed[1]
    clock.world.random_delay = lambda: 0.0002
    main, guest = (script.result() for script in scripts)
    assert team.has_said("--share-steps never would have up to 2.0 times the throughput")
    assert team.steps == {0: 216}
    assert team.computed[1] > before + 50
    assert torch.equal(main, guest)
    torch.testing.assert_close(main, team.train(None, data=data))


def test_a_short_run_keeps_the_lone_model_on_a_bad_link(clock):
    team = Team(clock, latency=1.5)
    main, _ = clock.map(team.train, range(2))
    torch.testing.assert_close(main, team.train(None))
    assert team.has_said("takes its steps alone")
    assert team.computed[1] < 12


@pytest.mark.parametrize("misfit", [{"accumulate": 2}, {"accumulate": 1}, {"shares": False}])
def test_a_guest_that_does_not_fit_stands_by_while_the_others_share(clock, misfit):
    team = Team(clock)
    others = [clock.start(team.train, worker) for worker in (0, 2)]
    clock.sleep(5)
    guests, main = [team.train(1, **misfit), others[1].result()], others[0].result()
    assert team.has_said("does not divide a step into the same 4")
    assert team.steps == {0: 24}
    assert team.computed[2] > 40
    assert all(torch.equal(main, guest) for guest in guests)
    if "accumulate" in misfit:  # another script shows only at its first step, whose minibatch is then trained later
        torch.testing.assert_close(main, team.train(None))


@pytest.mark.parametrize("wish", ["auto", "always"])
def test_a_run_follows_a_change_of_the_accumulation(clock, wish):
    def train(worker):
        replica = team.replica(worker)
        replica.share_steps()
        for epoch in replica.epochs(3):
            for micro_batches in replica.shard(DATA[:32], accumulate=[4, 1, 2][epoch]):
                for x in micro_batches:
                    team.computed[worker, epoch] += 1
                    compute(replica, 1.0)
                    replica.model(x).square().mean().backward()
                replica.step()
        replica.finish()

    team = Team(clock, wish=wish)
    clock.map(train, range(2))
    assert all(team.computed[1, epoch] > 8 for epoch in (0, 2))
    assert team.steps == {0: 8 + 32 + 16}


def test_a_slow_loader_is_named_and_the_helper_keeps_up(clock):
    class Slow(torch.utils.data.TensorDataset):
        def __getitem__(self, index):
            clock.sleep(1.0)
            return self.tensors[0][index]

    team = Team(clock)
    main, _ = clock.map(lambda worker: team.train(worker, data=Slow(DATA)), range(2))
    assert team.has_said("add loader processes")
    assert team.computed[1] > 36
    torch.testing.assert_close(main, team.train(None))


@pytest.mark.parametrize("fails_in", ["forward", "backward"])
def test_a_micro_batch_that_a_helper_skips_is_computed_elsewhere(clock, fails_in):
    def fail(*_):
        raise torch.OutOfMemoryError

    def train(worker):
        replica = team.replica(worker)
        replica.share_steps()
        model = replica.model
        for micro_batches in replica.shard(DATA, epoch=0, accumulate=4):
            for x in micro_batches:
                compute(replica, 1.0)
                is_too_large = worker == 1 and x[0, 0] > 0.5
                with suppress(torch.OutOfMemoryError):
                    hidden = x @ model.weight.T if fails_in == "backward" or not is_too_large else fail()
                    if is_too_large:
                        hidden.register_hook(fail)  # after the bias has its gradient
                    ((hidden + model.bias).square().mean() / 4).backward()
            replica.step()
        replica.finish()
        return model.weight.detach()

    team = Team(clock)
    main, _ = clock.map(train, range(2))
    torch.testing.assert_close(main, train(None))
    assert RunStatus(team.run.server.status()).shares[1] > 0.1


def test_a_loop_without_share_steps_takes_whole_steps_and_says_so(clock):
    team = Team(clock)
    clock.map(lambda worker: team.train(worker, shares=False, data=DATA.repeat(2, 1, 1)), range(2))
    assert team.has_said("the workers take whole steps (local SGD), because shared ones need replica.share_steps()")
    assert team.steps[1] > 0


@pytest.mark.parametrize("options", [{}, {"wish": "always"}, {"is_exact": True}])
def test_steps_of_one_micro_batch_are_shared_too(clock, options):
    team = Team(clock, **options)
    main, guest = clock.map(partial(team.train, accumulate=1), range(2))
    torch.testing.assert_close(main, team.train(None, accumulate=1))
    assert torch.equal(main, guest)
    assert team.steps == {0: 24}


def test_a_guest_takes_no_step_while_the_main_worker_evaluates_first(clock):
    def train(worker):
        replica = team.replica(worker)
        replica.share_steps()
        with torch.no_grad():
            for _ in replica.shard(DATA[:4]):
                compute(replica, 0.1)
        clock.sleep(30.0 * (worker == 0))
        for micro_batches in replica.shard(DATA, epoch=0, accumulate=4):
            for x in micro_batches:
                compute(replica, 1.0)
                replica.model(x).square().mean().backward()
            replica.step()
        replica.finish()

    team = Team(clock)
    clock.map(train, range(2))
    assert team.steps == {0: 24}


def in_one_piece(team, worker):
    """A script that cannot share its steps."""
    replica = team.replica(worker)
    replica.share_steps()
    for micro_batches in replica.shard(DATA, epoch=0, accumulate=4):
        compute(replica, 1.0)
        replica.model(torch.stack(micro_batches.all)).square().mean().backward()
        replica.step()
    replica.finish()


def test_a_script_that_cannot_share_is_refused_before_its_first_step(clock):
    team = Team(clock)
    for script in [clock.start(in_one_piece, team, worker) for worker in range(2)]:
        with pytest.raises(RunRefused, match=r"does not loop over .* --share-steps never .* or name a --method"):
            script.result()
    assert not any(team.steps.values())


@pytest.mark.parametrize("cure", [{"wish": "never"}, {"method": ob.AddedMoves()}, {"workers": 1}])
def test_such_a_script_runs_with_each_cure(clock, cure):
    team, workers = Team(clock, **cure), range(cure.get("workers", 2))
    clock.map(partial(in_one_piece, team), workers)
    assert sum(team.steps.values()) == 24
    assert all(team.steps[worker] for worker in workers)


@pytest.mark.parametrize("change", [0.0, 1.0])
def test_a_buffer_that_the_forward_pass_trains_is_named(clock, change):
    class Counting(nn.Linear):
        def __init__(self, *sizes):
            super().__init__(*sizes)
            self.register_buffer("codes", torch.zeros(3))

        def forward(self, x):
            self.codes.data.add_(change)
            return super().forward(x)

    team = Team(clock)
    team.layer = Counting
    clock.map(team.train, range(2))
    assert team.has_said("changes the buffer codes") == bool(change)


def test_forced_sharing_refuses_a_guest_that_does_not_fit(clock):
    team = Team(clock, wish="always")
    main = clock.start(team.train, 0)
    with pytest.raises(ValueError, match="give it the same batch size and accumulation"):
        team.train(1, accumulate=2)
    torch.testing.assert_close(main.result(), team.train(None))


def test_forcing_a_script_that_cannot_share_is_not_silent(clock):
    team = Team(clock, wish="always")
    team.train(0, shares=False)
    assert team.has_said("--share-steps always has no effect")


def test_an_exact_run_has_the_lone_weights_on_a_bad_link(clock):
    team, data = Team(clock, latency=1.5, is_exact=True), DATA.repeat(6, 1, 1)
    main, guest = clock.map(partial(team.train, data=data), range(2))
    torch.testing.assert_close(main, team.train(None, data=data), rtol=0, atol=1e-7)
    assert torch.equal(main, guest)
    assert team.steps == {0: 144}


@pytest.mark.parametrize(
    ("method", "script", "cause"),
    [
        (None, {"shares": False}, "the script does not call share_steps"),
        (ob.ASGD(), {}, "the run has a method without them"),
    ],
)
def test_an_exact_run_refuses_a_script_that_cannot_share(clock, method, script, cause):
    team = Team(clock, method, is_exact=True)
    clock.start(partial(team.train, **script), 1)
    with pytest.raises((RuntimeError, ValueError), match=f"--exact needs shared steps, but {cause}"):
        team.train(0, **script)
    assert not any(team.steps.values())


@pytest.mark.parametrize("is_exact", [False, True])
def test_helpers_wait_while_the_main_worker_is_long_away(clock, is_exact):
    team = Team(clock, is_exact=is_exact)
    guest = clock.start(team.train, 1)
    team.train(0, until=5)
    clock.sleep(700.0)
    assert team.has_said("the other workers wait for")
    assert torch.equal(team.train(0), guest.result())
    assert team.steps == {0: 24}
    assert not any("whole steps" in text for text in team.run.notices())


def test_a_run_that_is_being_stopped_announces_no_wait(clock):
    team = Team(clock)
    guest = clock.start(team.train, 1)
    team.train(0, until=5)
    team.run.server.expect_stop()
    clock.sleep(25)
    assert not team.has_said("the other workers wait for")
    assert torch.equal(team.train(0), guest.result())


def test_helpers_give_up_a_main_worker_that_stays_away(clock, monkeypatch):
    monkeypatch.setattr(sharing, "AWAY", 30.0)
    team = Team(clock)
    guest = clock.start(team.train, 1)
    team.train(0, until=5)
    with pytest.raises(RunRefused, match=r"away for 30 s.*Resume the run"):
        guest.result()
    assert team.has_said("They give up after 30 s")
    assert team.steps == {0: 5}


def begin(clock, team, workers=2, **script):
    """Let a run take its first steps, as a script with fewer epochs does."""
    clock.map(partial(in_epochs, team, 1, **script), range(workers))


def in_epochs(team, epochs, worker, shares=True):
    replica = team.replica(worker)
    if shares:
        replica.share_steps()
    for _ in replica.epochs(epochs):
        for micro_batches in replica.shard(DATA, accumulate=4):
            for x in micro_batches:
                compute(replica, 1.0)
                (replica.model(x).square().mean() / 4).backward()
            replica.step()
    replica.finish()


@pytest.mark.parametrize(("wish", "shares"), [("never", True), ("auto", False)])
def test_a_run_of_whole_steps_keeps_them_in_every_later_launch(clock, wish, shares):
    team = Team(clock, wish=wish, workers=2)
    begin(clock, team, shares=shares)
    team.relaunch(clock)  # in which no script begins
    for epochs, wish in (2, "auto"), (3, "always"):
        team.relaunch(clock, wish)
        before = team.steps[1]
        clock.map(partial(in_epochs, team, epochs), range(2))
        assert team.steps[1] > before
    assert any("(local SGD), since the run has begun with them" in text for text in team.run.notices())
    team.relaunch(clock, is_exact=True)
    with pytest.raises(RunRefused, match="--exact needs shared steps, but its run has begun with local SGD"):
        clock.map(partial(in_epochs, team, 4), range(2))


def test_a_run_of_shared_steps_keeps_them_in_a_later_launch(clock):
    team = Team(clock, workers=2)
    begin(clock, team)
    team.relaunch(clock, "never")
    clock.map(partial(in_epochs, team, 2), range(2))
    assert team.has_said("--share-steps never has no effect")
    assert team.steps == {0: 48}
    team.relaunch(clock)
    with pytest.raises(RunRefused, match=r"no longer calls replica\.share_steps"):
        clock.map(partial(in_epochs, team, 3, shares=False), range(2))
    assert team.steps == {0: 48}


@pytest.mark.parametrize("wish", ["auto", "never"])
def test_a_run_that_has_had_one_worker_may_take_either_way(clock, wish):
    team = Team(clock, workers=1)
    begin(clock, team, workers=1)
    team.relaunch(clock, wish, workers=2)
    clock.map(partial(in_epochs, team, 2), range(2))
    assert (team.steps == {0: 48}) == (wish == "auto")


def test_a_run_that_was_refused_at_its_first_step_can_be_resumed_with_the_cure(clock):
    team = Team(clock, workers=2)
    for script in [clock.start(in_one_piece, team, worker) for worker in range(2)]:
        with pytest.raises(RunRefused):
            script.result()
    team.relaunch(clock, "never")
    clock.map(partial(in_one_piece, team), range(2))
    assert sum(team.steps.values()) == 24


def test_the_loop_of_a_helper_without_a_job_runs_once(clock):
    team = Team(clock)
    main, _ = clock.map(lambda worker: team.train(worker, data=DATA[:1]), range(2))
    assert team.computed == {0: 1, 1: 1}
    assert torch.equal(main, team.train(None, data=DATA[:1]))


def test_mistakes_that_would_give_a_wrong_gradient_are_errors(clock):
    replica = Team(clock).replica(0)
    replica.share_steps()
    steps = iter(replica.shard(DATA, accumulate=4))
    early, step = next(steps), next(steps)
    with pytest.raises(RuntimeError, match="reads ahead"):
        list(early)
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(replica.model(next(iter(step))).sum()).backward()
    with pytest.raises(RuntimeError, match=r"use their list, micro_batches\.all"):
        list(step)
    with pytest.raises(RuntimeError, match="before its loop over the micro-batches has ended"):
        replica.step()
    with pytest.raises(RuntimeError, match=r"call replica\.share_steps\(scaler\)"):
        scaler.step(replica)
    with pytest.raises(ValueError, match="OFFBEAT_SHARE_STEPS = 'yes': must be auto"):
        Rendezvous.read({"OFFBEAT_SHARE_STEPS": "yes"})


def test_an_added_gradient_keeps_the_layouts_and_the_absence_of_others():
    model = nn.ParameterList([torch.zeros(2, 2), torch.zeros(2, 2).t(), torch.zeros(1), torch.zeros(1)])
    model[0].grad, model[1].grad = torch.eye(2).to_sparse(1), torch.ones(2, 2).t()
    with parameters_of(model, borrows=True).adding_gradients(absent={3}) as gradients:
        scatter(
            BucketLayout([p.shape for p in model], [torch.float32] * 4)[0], torch.arange(10.0), gradients, adds=True
        )
    assert model[0].grad.is_sparse
    assert [p.grad.to_dense().flatten().tolist() for p in model[:3]] == [[1, 1, 2, 4], [5, 6, 7, 8], [8]]
    assert model[3].grad is None


def test_the_steps_of_a_stream_are_shared_in_a_run_without_an_invitation(clock):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return iter(DATA)

    team = Team(clock, workers=2)
    main, _ = clock.map(partial(team.train, data=Stream()), range(2))
    torch.testing.assert_close(main, team.train(None, data=Stream()))
    assert team.steps == {0: 24}
    assert team.computed[1] > 40
