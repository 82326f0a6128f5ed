"""The libraries' loops with helpers that work ahead. They are close to their twins, and see the same events."""

import pytest
import torch

from tests.system.twins.rows import Seat, seed_all

transformers = pytest.importorskip("transformers")
from tests.integrations.test_huggingface import examples  # noqa: E402
from tests.system.twins.test_trainer import Annealing, Stream, classifier  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:lightning", "ignore::FutureWarning")
GENTLE = {"learning_rate": 1e-3, "data": examples(240)}


def run_twins(pcs, folder, program, ahead, starts=None, **options):
    """The outcomes alone, at the main worker and at the guest. ``starts`` gets the weights with which each begins."""

    def run(rendezvous, paced):
        def watched(module):
            if starts is not None:
                starts.append(vector(module))
            return paced(module)

        (own := folder / str(rendezvous and rendezvous.worker)).mkdir()
        seed_all(0)
        return program(Seat(rendezvous, own, watched), **options)

    pcs.second = 0.25
    return pcs.train(run, ahead=ahead)


def twins(pcs, folder, program, ahead="always", **options):
    """The outcomes alone and at the main worker, and the part of the micro-batches that were early."""
    starts = []
    alone, main, guest = run_twins(pcs, folder, program, ahead, starts, **options)
    assert torch.equal(vector(main.model), vector(guest.model))
    assert (vector(main.model) - vector(alone.model)).norm() < 0.03 * (vector(alone.model) - starts[0]).norm()
    trace = pcs.run.trace()
    assert [notice.text for notice in trace.notices if notice.what != "choice"] == []
    assert "Helpers work one step ahead" in trace.notices[-1].text
    return alone, main, float(trace.column("early").nan_to_num().mean())


def vector(model):
    return torch.cat([p.detach().flatten() for p in model.parameters()])


def logged(outcome):
    return [(line["step"], line.get("learning_rate"), sorted(line)) for line in outcome.logs[0]]


@pytest.mark.parametrize(
    "options",
    [{}, {"max_steps": 50, "data": Stream(160)}],
    ids=["accumulation", "a stream"],
)
def test_a_trainer_logs_saves_and_calls_back_as_alone(options, pcs, tmp_path):
    alone, main, early = twins(pcs, tmp_path, classifier, **GENTLE | options)
    assert early > 0.3
    assert (logged(main), main.logs[1]) == (logged(alone), alone.logs[1])
    losses = [[line["loss"] for line in one.logs[0] if "loss" in line] for one in (main, alone)]
    assert losses[0] == pytest.approx(losses[1], abs=0.01)
    assert [path.name for path in sorted((tmp_path / "0").glob("check*"))] == [
        path.name for path in sorted((tmp_path / "None").glob("check*"))
    ]


def test_a_trainer_with_code_of_its_own_for_a_micro_batch_can_tell_the_last(tmp_path):
    from offbeat.integrations.huggingface.sharing import can_tell_last
    from tests.integrations.test_huggingface import trainer

    assert (can_tell_last(trainer(tmp_path)), can_tell_last(trainer(tmp_path, kind=Annealing))) == (False, True)


def test_lightning_takes_the_same_steps(pcs, tmp_path):
    pytest.importorskip("lightning")
    from tests.system.twins.test_lightning import fit

    alone, main, early = twins(pcs, tmp_path, fit, max_epochs=6, val_check_interval=1.0)
    assert early > 0.1
    assert main.logs[::2] == alone.logs[::2]


def test_a_script_for_accelerate_takes_the_same_steps(pcs, tmp_path):
    pytest.importorskip("accelerate")
    from tests.system.twins.test_accelerate import script

    alone, main, early = twins(pcs, tmp_path, script)
    assert early > 0.1
    assert (main.logs[::4], main.logs[3::4]) == (alone.logs[::4], alone.logs[3::4])
