"""The main worker's generators decide the order of the data. `tests/system/twins` has the kinds of samplers."""

# ruff: noqa: F811 (the fixture pcs)

import random
from itertools import islice

import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, RandomSampler

import offbeat as ob
from offbeat.replica.data.orders import generators_of, packed
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.minibatches import Opening, PassKey
from offbeat.runtime.protocol.accounts.pass_table import SEEDED
from offbeat.runtime.protocol.accounts.requests import AskOrigin, LeaseRequest
from tests.support.loaders import SGD, flatten, loader, number_dataset, run_config, train_on
from tests.support.virtual_runs import compute
from tests.system.twins.pcs import pcs  # noqa: F401

pytestmark = pytest.mark.quick


def own_generator():
    return loader(generator=torch.Generator().manual_seed(3))


class Lazy(RandomSampler):
    """Draws each index from the global generator when it is needed."""

    def __iter__(self):
        return (int(torch.randint(1000, ())) for _ in range(len(self)))


class Late(RandomSampler):
    def __iter__(self):
        yield from range(128)
        yield from random.sample(range(128, 1000), 32)


def lazy(kind=Lazy, batch=2):
    return DataLoader(number_dataset(1000), batch, sampler=kind(range(160)))


LOADERS = pytest.mark.parametrize("data", [loader, own_generator])


def plain(data, epochs=3, seed=0, steps=None):
    """The minibatches of each epoch without offbeat, and the next random number."""
    torch.manual_seed(seed)
    nn.Linear(1, 1)
    data = data()
    return [[x.flatten().int().tolist() for (x,) in islice(data, steps)] for _ in range(epochs)], float(torch.rand(()))


def replica_of(rendezvous, seed=0):
    torch.manual_seed(seed)
    return ob.Replica(nn.Linear(1, 1), SGD, rendezvous=rendezvous)


@pytest.mark.parametrize("steps", [None, 5, 70], ids=["whole", "break", "late break"])
@pytest.mark.parametrize("data", [loader, own_generator, lazy])
@pytest.mark.parametrize("is_launched", [False, True], ids=["alone", "launched"])
def test_one_worker_has_the_orders_and_the_random_numbers_of_the_plain_script(clock, is_launched, data, steps):
    replica = replica_of(clock.serve(run_config(workers=1)).rendezvous(0) if is_launched else None, seed=7)
    shuffled = data()
    epochs = [list(train_on(replica, islice(replica.shard(shuffled), steps))) for _ in range(3)]
    found = epochs, float(torch.rand(()))
    replica.leave()
    due = plain(data, seed=7, steps=steps)
    if is_launched and steps:  # the rest of an epoch comes later
        assert found[0][0] == due[0][0]
    else:
        assert found == due
    assert data is own_generator or found[0][0] != plain(data, seed=0, steps=steps)[0][0]


@LOADERS
@pytest.mark.parametrize("method", [SGD, ob.methods.LocalSGD(ob.Local(ob.SGD(1e-6)), period=2)], ids=lambda m: m.name)
def test_with_whole_steps_a_worker_that_is_first_at_an_epoch_gives_it_the_lone_order(pcs, clock, data, method):
    run = clock.serve(run_config(method))

    def script(worker):
        torch.manual_seed(9 * worker)
        replica, shuffled, seen = ob.Replica(nn.Linear(1, 1), rendezvous=run.rendezvous(worker)), data(), []
        for _ in replica.epochs(3):
            for examples in train_on(replica, replica.shard(shuffled)):
                seen.append(examples)
                compute(replica, 0.1 if worker else 0.35)
        replica.leave()
        return seen

    main, other = clock.map(script, range(2))
    assert main
    assert sorted(main + other) == sorted(flatten(plain(data)[0]))


@pytest.mark.parametrize("resumes", [False, True], ids=["restarted", "resumed"])
@pytest.mark.parametrize("steps", [17, 24], ids=["within an epoch", "between two"])
def test_a_new_process_goes_on_in_the_lone_order(clock, steps, resumes):
    run, seen = clock.serve(run_config(workers=1)), []
    for stop in steps, None:
        replica, shuffled = replica_of(run.rendezvous(0)), own_generator()
        loops = (train_on(replica, replica.shard(shuffled)) for _ in replica.epochs(4))
        seen += islice((examples for loop in loops for examples in loop), stop)
        replica.leave(done=stop is None)
        if resumes and stop:
            run.stop()
            run = clock.serve(run_config(workers=1), resume=True, restarted=True)
    assert seen == flatten(plain(own_generator, 4)[0])


def test_a_script_that_seeds_each_epoch_keeps_its_order_after_a_restart(clock):
    run, epochs = clock.serve(run_config(workers=1)), []
    for stop in 2, 3:
        replica, shuffled = replica_of(run.rendezvous(0)), own_generator()
        for epoch in islice(replica.epochs(3), stop):
            shuffled.generator.manual_seed(epoch)
            epochs.append(list(train_on(replica, replica.shard(shuffled))))
        replica.leave(done=stop == 3)
    assert epochs == [plain(lambda k=k: loader(generator=torch.Generator().manual_seed(k)), 1)[0][0] for k in range(3)]


@pytest.mark.parametrize("is_earlier", [False, True], ids=["today's", "of an earlier release"])
def test_a_data_state_has_the_order_of_its_pass(clock, is_earlier):
    run = clock.serve(run_config(workers=1))
    if is_earlier:
        run.state.dispatcher.origins.load_state_dict(None)
    replica = replica_of(run.rendezvous(0), seed=1)
    loop = train_on(replica, replica.shard(loader(), epoch=0))
    seen, state = flatten(islice(loop, 5)), replica.data_state()
    replica.leave()
    for rest in state["rests"] if is_earlier else ():
        del rest["origin"]
    replica = replica_of(clock.serve(run_config(workers=1), folder="other").rendezvous(0), seed=2)
    replica.load_data_state(state)
    assert sorted(seen + flatten(train_on(replica, replica.shard(loader(), epoch=0)))) == list(range(24))


@pytest.fixture
def orders(tmp_path, monkeypatch):
    """An empty folder for the orders of earlier runs."""
    monkeypatch.setenv("OFFBEAT_ORDERS", str(tmp_path / "orders"))
    return tmp_path / "orders"


class Shuffled(IterableDataset):
    def __iter__(self):
        return ((torch.tensor([float(k)]),) for k in random.sample(range(24), 24))


def shuffled_stream():
    return DataLoader(Shuffled(), 2)


def part_of_epochs(first, skip=0, steps=None, data=loader, seed=0, draws=0, rendezvous=None):
    """The examples of these ``steps`` from epoch 1 on, in a script that also ``draws`` random numbers in each epoch."""
    random.seed(seed)
    replica, shuffled, seen = replica_of(rendezvous, seed), data(), []
    for epoch in replica.epochs(first, 3):
        for examples in train_on(replica, replica.shard(shuffled, skip=skip if epoch == first else 0)):
            seen += [examples] if epoch else []
            if len(seen) == steps:
                replica.leave()
                return seen
        torch.rand(draws)
    replica.leave()
    return seen


@pytest.mark.parametrize("seeds", [(0, 0), (1 << 40, 1 << 41)], ids=["seeded", "unseeded"])
@pytest.mark.parametrize("draws", [0, 3])
@pytest.mark.parametrize("data", [loader, own_generator, lazy, shuffled_stream])
def test_a_skip_continues_the_order_of_an_earlier_run(orders, caplog, data, draws, seeds):
    whole = part_of_epochs(0, data=data, seed=seeds[0], draws=draws)
    assert part_of_epochs(1, skip=5, data=data, seed=seeds[1], draws=draws) == whole[5:]
    assert "leaves out" not in caplog.text


def test_a_skip_continues_the_run_with_its_own_seed_and_warns_if_several_match(orders, caplog):
    runs = [part_of_epochs(0, seed=seed) for seed in range(2)]
    assert part_of_epochs(1, skip=5, seed=0) == runs[0][5:]
    assert "leaves out" not in caplog.text
    part_of_epochs(0, seed=0, draws=1)
    part_of_epochs(1, skip=5, seed=0)
    assert "leaves out 5 minibatches of pass 1" in caplog.text


@pytest.mark.parametrize("data", [loader, own_generator])
def test_several_workers_continue_the_order_of_an_earlier_run(orders, clock, data):
    seen = part_of_epochs(0, steps=5, data=data)
    run = clock.serve(run_config())

    def script(worker):
        replica = replica_of(run.rendezvous(worker))
        examples = list(train_on(replica, replica.shard(data(), epoch=1, skip=5)))
        replica.leave()
        return examples

    assert sorted(flatten(seen + flatten(clock.map(script, range(2))))) == list(range(24))


@pytest.mark.parametrize("fault", ["damaged", "not a folder"])
def test_a_skip_without_a_readable_order_trains_and_warns(orders, caplog, fault):
    if fault == "not a folder":
        orders.touch()
    whole = part_of_epochs(0)
    for path in orders.glob("*"):
        path.write_text("?")
    assert len(part_of_epochs(1, skip=5)) == len(whole) - 5
    assert "leaves out 5 minibatches of pass 1" in caplog.text


def test_only_the_newest_orders_are_kept_and_no_other_file_is_deleted(orders, monkeypatch):
    monkeypatch.setattr("offbeat.replica.data.orders.MOST", 2)
    monkeypatch.setattr("offbeat.replica.data.orders.SLACK", 1)
    orders.mkdir()
    (orders / "my-own-four-words").touch()
    part_of_epochs(0)
    assert len(list(orders.iterdir())) == 3
    assert (orders / "my-own-four-words").exists()


def test_a_skip_in_an_order_that_was_just_drawn_gets_a_warning(orders, caplog):
    for shuffle in False, True:
        with replica_of(None) as replica:
            list(train_on(replica, replica.shard(loader(shuffle=shuffle), epoch=1, skip=3)))
        assert ("leaves out 3 minibatches of pass 1" in caplog.text) == shuffle


@pytest.mark.parametrize(("seed", "begins"), [(0, [[16, 21], [13, 21]]), (5, [[14, 10], [19, 16]])])
def test_a_run_with_a_seed_or_of_an_earlier_release_has_the_order_of_that_release(clock, seed, begins):
    """The numbers are those of offbeat 0.8."""
    run = clock.serve(run_config(workers=1, seed=seed))
    if not seed:
        state = run.state.dispatcher.state_dict()
        state["origins"] = None  # as its migration has it
        run.state.dispatcher.load_state_dict(state)
        run.state.dispatcher.load_state_dict(run.state.dispatcher.state_dict())
    replica = replica_of(run.rendezvous(0), seed=11)
    epochs = [list(train_on(replica, replica.shard(loader()))) for _ in replica.epochs(2)]
    assert [epoch[0] for epoch in epochs] == begins


def test_a_worker_takes_the_order_of_a_run_that_has_come_to_its_pass_anew(clock):
    run = clock.serve(run_config(workers=1))
    replica = replica_of(run.rendezvous(0))
    loop = train_on(replica, replica.shard(own_generator(), epoch=0))
    next(loop)
    other = torch.Generator().manual_seed(4)
    run.state.dispatcher.origins.load_state_dict(
        [[0, 0, packed([{"generator 0": generators_of([loader(generator=other)])["generator 0"].text()}, True])]]
    )
    run.cut(0)
    clock.sleep(1)
    assert list(loop)[-8:] == plain(lambda: loader(generator=other))[0][0][-8:]


@pytest.mark.parametrize(
    ("kind", "words"), [(Lazy, "take turns to draw from one generator"), (Late, "'random' only later in a pass")]
)
def test_an_order_that_cannot_be_the_lone_one_is_named_and_not_repeated(pcs, kind, words):
    def script(rendezvous, paced):
        torch.manual_seed(0)
        model = paced(nn.Sequential(nn.Dropout(), nn.Linear(1, 1)))
        with ob.Replica(model, optimizer=torch.optim.SGD(model.parameters(), 1e-9), rendezvous=rendezvous) as replica:
            replica.share_steps()
            epochs, data = [[], []], lazy(kind, 1)
            for epoch in replica.epochs(2):
                for step in replica.shard(data, accumulate=2):
                    epochs[epoch] += [tuple(x.flatten().tolist()) for (x,) in step.all]
                    for (x,) in step:
                        model(x).sum().backward()
                    replica.step()
        return epochs

    pcs.second = 0.02
    _, (first, second), _ = pcs.train(script, share_steps="always")
    assert any(words in text for text in pcs.run.notices())
    assert len(set(first[128:]) & set(second[128:])) < 8


@pytest.mark.parametrize(
    ("text", "words"),
    [("?!", "offbeat has not written"), (packed([{"torch": '"00"'}, True]), "the generator 'torch' does not take")],
)
def test_an_invalid_origin_is_named(clock, text, words):
    run = clock.serve(run_config(workers=1))
    run.state.dispatcher.origins.load_state_dict([[0, 0, text]])
    replica = replica_of(run.rendezvous(0))
    with pytest.raises(ValueError, match=words):
        next(iter(replica.shard(loader(), epoch=0)))


@pytest.mark.parametrize(("needs_earlier", "kept"), [(False, [0, 8, 9]), (True, list(range(10)))])
def test_a_host_keeps_only_the_origins_that_a_worker_may_need(needs_earlier, kept):
    host = Dispatcher(Leases())
    host.join(0)
    for number in range(10):
        assert host.answer(0, AskOrigin(0, number, str(number), needs_earlier)).text == str(number)
        assert host.answer(0, AskOrigin(0, number, "later")).text == str(number)
        host.leases.use(0, host.answer(0, LeaseRequest(Opening(0, number, 1, "order"), 1)).leases)
    assert [number for number in range(10) if host.origins.of(PassKey(0, number)) not in ("", SEEDED)] == kept


def test_a_run_that_is_stopped_does_not_list_the_rest_of_a_huge_pass(clock):
    replica = replica_of(clock.serve(run_config(workers=1)).rendezvous(0))
    data = number_dataset()
    huge = DataLoader(data, 2, sampler=RandomSampler(data, replacement=True, num_samples=10**12))
    for _ in train_on(replica, replica.shard(huge)):
        replica.stop()
    assert replica.passes.minibatches < 100
