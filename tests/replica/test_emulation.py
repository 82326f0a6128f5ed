"""The terminal names a card on which torch only emulates the bfloat16 that a script uses."""

import pickle

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.replica.joining import emulating_card
from offbeat.runtime.protocol.config import RunConfig
from tests.support.fake_gpus import pretend_cuda

pytestmark = pytest.mark.quick


@pytest.mark.parametrize(("capability", "hip", "emulates"), [(7, None, True), (8, None, False), (7, "6.4", False)])
def test_cards_of_nvidia_before_ampere_emulate(monkeypatch, capability, hip, emulates):
    pretend_cuda(monkeypatch, 1)
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: (capability, 5))
    monkeypatch.setattr(torch.version, "hip", hip)
    assert bool(emulating_card(torch.device("cuda"))) == emulates
    assert not emulating_card(torch.device("cpu"))


@pytest.mark.parametrize(
    ("weights", "cast", "warnings"),
    [
        (torch.float32, torch.bfloat16, 1),
        (torch.bfloat16, None, 1),
        (torch.float32, torch.float16, 0),
        (torch.bfloat16, torch.float16, 0),
        (torch.float32, None, 0),
    ],
)
def test_such_a_card_is_named_once_if_it_computes_in_bfloat16(clock, monkeypatch, weights, cast, warnings):
    monkeypatch.setattr("offbeat.replica.joining.emulating_card", lambda device: "Tesla T4")
    run, model = clock.serve(RunConfig(ob.methods.ASGD(lr=0.1))), nn.Sequential(nn.Linear(2, 2, dtype=weights))
    with ob.Replica(model, rendezvous=run.rendezvous(0)) as replica:
        pickle.loads(pickle.dumps(model))(torch.ones(2, dtype=weights))
        for _ in replica.steps(3):
            with torch.autocast("cpu", cast, enabled=cast is not None):
                model(torch.ones(2, dtype=weights)).sum().backward()
            replica.step()
    run.join()
    assert sum("its Tesla T4 has no bfloat16" in text and "fp16=True" in text for text in run.notices()) == warnings
    assert not model[0]._forward_pre_hooks
