"""Only the main worker's data reach the model: in jobs that carry them, and in those that a helper loads and checks."""

import random
from collections import Counter
from types import SimpleNamespace
from typing import NamedTuple

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset

import offbeat as ob
from offbeat.launcher import copies
from offbeat.runtime.protocol.accounts.notes import SENDS_DATA
from offbeat.runtime.protocol.config import RunConfig
from offbeat.shared_steps import measures
from offbeat.shared_steps.dealer import Dealer
from offbeat.watch.status import RunStatus
from tests.support.virtual_runs import compute
from tests.system.twins.pcs import pcs  # noqa: F401

pytestmark = pytest.mark.usefixtures("pcs")  # each PC has its own random generators
ROWS = [(x, k % 3) for k, x in enumerate(torch.randn(128, 5, generator=torch.Generator().manual_seed(0)))]
OTHER_DATA = "worker 1: its training data differ from those of worker 0"
OTHER_INPUTS = "has loaded other micro-batches"
PROMISE = "trains as it would alone"
SECONDS = 0.25  # for a micro-batch
VARIANTS = {
    "one corrected label": [(x, y + (k == 3)) for k, (x, y) in enumerate(ROWS)],
    "another order": ROWS[::-1],
    "fewer rows": ROWS[:70],
    "more rows": ROWS + ROWS[:30],
}


class Opaque:
    """A micro-batch that cannot travel."""

    def __init__(self, rows):
        self.x, self.y = torch.utils.data.default_collate(rows)

    def __iter__(self):
        return iter((self.x, self.y))


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Masked(Dataset):
    def __init__(self, rows, draw=torch.rand):
        self.rows, self.draw = rows, draw

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        x, y = self.rows[index]
        return x * (self.draw(5) > 0.3), y


def unseedable(count):
    return torch.tensor([random.SystemRandom().random() for _ in range(count)])


class Pair:
    """A main worker and a guest, whose scripts train for three epochs."""

    def __init__(self, clock, **options):
        self.clock, self.options = clock, options
        self.run = clock.serve(RunConfig(ob.Automatic(), has_launcher=True, has_invitation=True))
        self.loaded, self.sums = Counter(), {}
        self.collate = torch.utils.data.default_collate
        self.factor = 1.0  # of the guest's loss
        self.delay = 0.0  # of its start

    def loader(self, worker, data, size=2):
        def collate(rows):
            self.loaded[worker] += 1
            return self.collate(rows)

        shuffles = not isinstance(data, Stream)
        return DataLoader(data, size, shuffles, collate_fn=collate, generator=torch.Generator().manual_seed(1))

    def script(self, worker, data=ROWS, parts=1, until=None, validates=False, **options):
        torch.manual_seed(0)
        model = nn.Linear(5, 4)
        place = None if worker is None else self.run.rendezvous(worker, "guest" * worker, **self.options | options)
        self.clock.sleep(self.delay if worker else 0)
        loader = self.loader(worker, data, 2 // parts)
        with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=place) as replica:
            replica.share_steps()
            for _ in replica.epochs(3):
                for step in replica.shard(loader, accumulate=4 * parts):
                    examples = sum(len(y) for _, y in step.all)
                    for x, y in step:
                        compute(replica, SECONDS / parts)
                        loss = nn.functional.cross_entropy(model(x), y, reduction="sum") / examples
                        (loss * (self.factor if worker else 1)).backward()
                    replica.step()
                    if replica.global_step == until:
                        return replica.leave(done=False)
                if validates:
                    total = sum(float(x.sum()) for x, _ in replica.shard(DataLoader(data[:20], 2)))
                    self.sums[worker] = replica.reduce(total)
            replica.finish()
        return model.weight.detach()

    def train(self, ours=ROWS, theirs=ROWS, parts=1, **options):
        """The weights at the main worker."""
        guest = self.clock.start(lambda: self.script(1, theirs, parts, **options))
        main = self.script(0, ours, **options)
        torch.testing.assert_close(guest.result(), main)
        return main

    @property
    def share(self):
        return RunStatus(self.run.server.status()).shares.get(1, 0.0)

    def times_said(self, words):
        return sum(words in text for text in self.run.notices())


@pytest.mark.parametrize("kind", [list, Stream])
def test_a_helper_loads_nothing_for_a_step(clock, kind):
    pair = Pair(clock)
    torch.testing.assert_close(pair.train(kind(ROWS), kind(ROWS)), pair.script(None, kind(ROWS)))
    assert pair.share > 0.45
    assert pair.loaded[1] == (0 if kind is list else 3 * 4)  # a stream's first step shows whether it is the same
    assert pair.times_said("differ") == pair.times_said("found no difference")


@pytest.mark.parametrize("delay", [0, 11], ids=["from the start", "late"])
@pytest.mark.parametrize("theirs", VARIANTS.values(), ids=VARIANTS)
def test_a_guest_with_other_data_is_named_once_and_helps(clock, theirs, delay):
    pair = Pair(clock)
    pair.delay = delay
    torch.testing.assert_close(pair.train(theirs=theirs), pair.script(None))
    assert pair.share > (0.3 if delay else 0.45)
    assert pair.times_said(OTHER_DATA) == 1
    assert [notice.text for notice in pair.run.trace().notices if notice.what != "choice"][1:] == []


@pytest.mark.parametrize("theirs", [ROWS[::-1], ROWS[9:70]], ids=["another order", "shorter"])
def test_a_guest_with_another_stream_helps(clock, theirs):
    pair = Pair(clock)
    torch.testing.assert_close(pair.train(Stream(ROWS), Stream(theirs)), pair.script(None, Stream(ROWS)))
    assert pair.share > 0.45
    assert pair.times_said(OTHER_DATA) == 1


def test_such_a_guest_takes_over_only_if_its_user_says_so(clock, tmp_path):
    pair = Pair(clock)
    copies.mark(tmp_path, "token")
    guest = clock.start(lambda: pair.script(1, ROWS[::-1], copy_to=str(tmp_path)))
    pair.script(0)
    guest.result()
    with pytest.raises(ValueError, match="add --data-may-differ"):
        copies.take_over(tmp_path)
    assert copies.is_copy_of("token", tmp_path)
    copies.take_over(tmp_path, data_may_differ=True)
    assert not copies.is_copy_of("token", tmp_path)
    copies.take_over(tmp_path)  # a later resume


def test_such_a_guest_leaves_evaluations_to_the_others(clock):
    pair = Pair(clock)
    torch.testing.assert_close(pair.train(theirs=ROWS[::-1], validates=True), pair.script(None, validates=True))
    assert pair.sums[0] == pair.sums[1] == pytest.approx(pair.sums[None])
    assert pair.share > 0.45


@pytest.mark.parametrize("theirs", VARIANTS.values(), ids=VARIANTS)
def test_such_a_guest_is_refused_by_a_run_with_whole_steps(clock, theirs):
    pair = Pair(clock, share_steps="never")
    main = clock.start(pair.script, 0)
    with pytest.raises(ValueError, match=r"same data|other examples|other minibatches"):
        pair.script(1, theirs)
    main.result()
    assert pair.run.state.records.steps.get(1, 0) == 0


def test_a_slow_link_does_not_bring_such_a_guest_to_whole_steps(clock):
    clock.world.random_delay = lambda: 0.4
    pair, rows = Pair(clock), ROWS * 5
    torch.testing.assert_close(pair.train(rows, rows[::-1]), pair.script(None, rows))
    assert pair.run.state.records.steps == {0: 240}


def test_random_masks_travel_so_the_run_is_the_lone_one(clock):
    pair = Pair(clock)
    torch.testing.assert_close(pair.train(Masked(ROWS), Masked(ROWS)), pair.script(None, Masked(ROWS)))
    assert pair.times_said(PROMISE)
    assert pair.share > 0.45


def with_local_data(clock, monkeypatch, cause):
    pair = Pair(clock, local_data=cause == "flag")
    if cause == "class":
        pair.collate = Opaque
    elif cause == "size":
        monkeypatch.setattr(measures, "LIGHT_INPUTS", 0)
        monkeypatch.setattr(measures, "UNTIMED_INPUTS", 0)
        monkeypatch.setattr(measures, "PACKED_PER_SECOND", 1.0)
    return pair, 2 if cause == "parts" else 1


@pytest.mark.parametrize("cause", ["flag", "class", "size", "parts"])
def test_a_helper_loads_its_own_where_they_cannot_travel(clock, monkeypatch, cause):
    pair, parts = with_local_data(clock, monkeypatch, cause)
    torch.testing.assert_close(pair.train(parts=parts), pair.script(None))
    assert pair.share > 0.4
    assert pair.loaded[1] >= 3 * 60
    assert pair.times_said("an object of the class Opaque, so they cannot travel") == (cause == "class")


@pytest.mark.parametrize("cause", ["flag", "class", "size", "parts"])
def test_each_such_job_is_checked(clock, monkeypatch, cause):
    """No sample of the data set shows a difference that the collator makes."""

    def loader(worker, data, size=2):
        def collate(rows):
            return pair.collate([(x, y + 1 if worker and x[0] > 1.5 else y) for x, y in rows])

        return DataLoader(data, size, collate_fn=collate)

    pair, parts = with_local_data(clock, monkeypatch, cause)
    pair.loader = loader
    torch.testing.assert_close(pair.train(parts=parts), pair.script(None))
    assert pair.times_said(OTHER_DATA) == 1
    assert pair.times_said(OTHER_INPUTS) == (cause != "size")
    assert pair.share > (0.4 if cause == "size" else 0.05)


class Labelled(SimpleNamespace):
    def __iter__(self):
        return iter((self.x, self.y))


@pytest.mark.parametrize("kind", [list, Stream])
def test_a_guest_learns_an_attribute_that_only_later_steps_have(clock, monkeypatch, kind):
    def collate(rows):
        x, y = torch.utils.data.default_collate(rows)
        has_picture = any(row is ROWS[k] for row in rows for k in (33, 65))
        return Labelled(x=x, y=y, picture=x) if has_picture else Labelled(x=x, y=y)

    def report(self, worker, step, timing, *rest, report=Dealer.report):
        declined.extend([step] * (timing is not None and not timing.computed))
        return report(self, worker, step, timing, *rest)

    pair, declined = Pair(clock), []
    monkeypatch.setattr(Dealer, "report", report)
    pair.loader = lambda worker, data, size: DataLoader(data, size, collate_fn=collate)
    torch.testing.assert_close(pair.train(kind(ROWS), kind(ROWS)), pair.script(None, kind(ROWS)))
    assert len(declined) == pair.times_said("own ones lack") == (kind is Stream)  # which cannot be read again


@pytest.mark.parametrize("processes", [0, 1])
@pytest.mark.parametrize("factor", [1.0, 1.3])
def test_a_difference_that_one_seed_removes_is_random_and_audits_see_through_it(clock, factor, processes):
    pair = Pair(clock, local_data=True)
    pair.factor = factor
    pair.loader = lambda worker, data, size: DataLoader(data, size, num_workers=processes * worker)
    pair.train(Masked(ROWS), Masked(ROWS))
    assert not pair.times_said(OTHER_INPUTS)
    assert not pair.times_said("cannot tell")
    assert pair.times_said("worker 1 differs from its own by 30 %") == (factor != 1)
    assert pair.share > 0.4 if factor == 1 else pair.share == 0


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [(Masked(ROWS, unseedable), Masked(ROWS, unseedable)), (Masked(ROWS), Masked(ROWS[::-1]))],
    ids=["own generator", "other rows"],
)
def test_a_difference_that_no_seed_removes_never_counts(clock, ours, theirs):
    pair = Pair(clock, local_data=True)
    pair.train(ours, theirs)
    assert pair.times_said(OTHER_INPUTS) == 1
    assert pair.share == 0


class Batch(NamedTuple):
    x: torch.Tensor
    y: torch.Tensor


@pytest.mark.parametrize("guest_has_class", [True, False])
def test_a_helper_takes_only_the_classes_that_its_own_loader_makes(clock, guest_has_class):
    pair, own = Pair(clock), Pair.loader

    def loader(worker, data, size=2):
        made = own(pair, worker, data, size)
        if guest_has_class or worker != 1:
            made.collate_fn = lambda rows, plain=made.collate_fn: Batch(*plain(rows))
        return made

    pair.loader = loader
    torch.testing.assert_close(pair.train(), pair.script(None))
    assert pair.times_said("at worker 1, its micro-batches have an object of the class 'Batch'") == 1 - guest_has_class
    assert (pair.loaded[1] < 50) == guest_has_class
    assert pair.share > 0.4


@pytest.mark.parametrize("earlier", ["flag", "release"])
def test_a_run_that_has_kept_its_data_local_goes_on_doing_so(clock, earlier):
    pair = Pair(clock)
    pair.script(0, until=5, local_data=earlier == "flag")
    if earlier == "release":
        del pair.run.state.dispatcher.notes.texts[SENDS_DATA.key]
    pair.train()
    assert pair.loaded[1] > 100


def test_each_job_has_its_own_random_numbers_although_the_script_seeds_each_step(clock):
    def script(worker):
        model = nn.Linear(1, 1)
        place = run.rendezvous(worker, "guest" * worker)
        with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.0), rendezvous=place) as replica:
            replica.share_steps()
            for step in replica.shard(range(120), accumulate=6):
                torch.manual_seed(step.all[0]), random.seed(step.all[0])
                for k in step:
                    compute(replica, 1.0)
                    model(noise := torch.rand(1)).backward()
                    drawn[k] = worker, float(noise), random.random()
                replica.step()

    run, drawn = clock.serve(RunConfig(ob.Automatic(), has_invitation=True)), {}
    clock.map(script, range(3))
    assert [len(set(column)) for column in zip(*drawn.values(), strict=True)] == [3, 120, 120]


@pytest.mark.parametrize("until", [5, 16, 21, 32], ids=lambda step: f"after step {step}")
@pytest.mark.parametrize("other", VARIANTS.values(), ids=VARIANTS)
def test_a_restarted_main_worker_with_other_data_stops_until_its_user_accepts_them(clock, other, until):
    pair = Pair(clock)
    pair.script(0, until=until)
    if until == 16:  # a single epoch does not show whether the script makes new data for each
        pair.script(0, other)
        return
    for _ in range(2):
        with pytest.raises(ValueError, match=r"has prepared other training data .* set a seed .* --data-may-differ"):
            pair.script(0, other)
    assert pair.run.state.records.steps == {0: until}
    pair.script(0, other, data_may_differ=True)
    assert pair.run.state.records.steps[0] > until
    assert pair.run.state.leases.is_exhausted


def test_a_refused_restart_loses_nothing(clock):
    pair = Pair(clock)
    pair.script(0, until=21)
    with pytest.raises(ValueError, match="other training data"):
        pair.script(0, ROWS[::-1])
    torch.testing.assert_close(pair.script(0), pair.script(None))
    assert not pair.times_said("used twice and others never:")


def test_data_that_change_in_each_epoch_do_not_stop_a_restart(clock):
    def script(until):
        model, rows = nn.Linear(5, 1), list(ROWS)
        with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 0.1), rendezvous=place) as replica:
            for _ in replica.epochs(3):
                random.SystemRandom().shuffle(rows)
                for x, _ in replica.shard(DataLoader(rows, 16)):
                    model(x).sum().backward()
                    replica.step()
                    if replica.global_step == until:
                        return replica.leave(done=False)
        return replica.global_step

    place = clock.serve(RunConfig(ob.Automatic(), has_launcher=True)).rendezvous(0)
    script(12)
    assert script(None) == 24
