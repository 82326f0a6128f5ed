"""What a named method makes of a script's optimizer, and what its user is told."""

import logging
from dataclasses import replace
from functools import partial

import pytest
import torch

import offbeat as ob
from offbeat.cli.flags import typed_variables
from offbeat.names import method_of
from offbeat.runtime.protocol.config import RunConfig
from tests.support.simulated import Simulated
from tests.support.small import error_message, net

ADAMW = partial(torch.optim.AdamW, lr=0.01)
SGD = partial(torch.optim.SGD, lr=0.01, momentum=0.5)


def joined(rendezvous, make=ADAMW, **options):
    return ob.Replica(model := net(), optimizer=make(model.parameters()), rendezvous=rendezvous, **options)


def typed(folder, text, workers=2, **order):
    """As after ``--method text``."""
    names = typed_variables(text)["OFFBEAT_TYPED"].split()
    return replace(Simulated(folder, text, workers, **order).rendezvous, typed=tuple(names))


@pytest.fixture
def said(caplog):
    caplog.set_level(logging.INFO, "offbeat")
    return lambda words: [record.getMessage() for record in caplog.records if words in record.getMessage()]


@pytest.mark.parametrize(
    ("text", "make", "words"),
    [
        ("all-reduce(lr=0.04)", SGD, ("lr = 0.04", "has 0.01", "--gain")),
        ("all-reduce(lr=0.05)", SGD, ("lr = 0.05", "has 0.01")),  # the method's default
        ("dana-zero(momentum=0.9)", SGD, ("momentum = 0.9", "has 0.5")),  # the same
        ("slowmo(lr=0.04)", ADAMW, ("lr = 0.04", "AdamW", "has 0.01")),
        ("pull-gossip(SGD(0.01, momentum=0.7))", SGD, ("momentum = 0.7", "has 0.5")),
        ("local-sgd(Local(Adam(0.01)))", SGD, ("the rule Adam", "SGD")),
        ("auto(lr=0.04)", SGD, ("lr = 0.04", "has 0.01")),
    ],
)
def test_a_typed_setting_that_the_optimizer_would_replace_is_refused(tmp_path, text, make, words):
    message = error_message(lambda: joined(typed(tmp_path, text), make))
    assert all(word in message for word in words), message


@pytest.mark.parametrize("text", ["all-reduce(lr=0.01)", "slowmo(period=3, beta=0.5)", "dana-zero(momentum=0.5)"])
def test_any_other_one_is_accepted_and_the_optimizer_in_force_is_named(tmp_path, said, text):
    joined(typed(tmp_path, text), SGD).leave()
    (line,) = said("the optimizer is")
    assert "the script's SGD(lr=0.01, momentum=0.5" in line


def test_the_defaults_in_the_repr_of_a_method_do_not_count_as_typed(tmp_path):
    joined(typed(tmp_path, repr(ob.AddedMoves(bits=32))), ADAMW).leave()
    chosen = typed(tmp_path, repr(ob.AllReduce(ob.SGD(0.04))))
    assert "lr = 0.04" in error_message(lambda: joined(chosen, SGD))


def test_so_is_one_that_was_typed_for_a_server(clock):
    run = clock.serve(RunConfig(method_of("all-reduce(lr=0.04)"), workers=1))
    with pytest.raises(ValueError, match=r"lr = 0\.04.*has 0\.01"):
        clock.together(lambda: joined(run.rendezvous(0), SGD))


def test_no_other_worker_of_a_launcher_goes_on_with_it(clock):
    run = clock.serve(RunConfig(method := ob.DanaZero(), workers=2))
    rendezvous = run.rendezvous(1, method=repr(method), typed=("momentum",))
    first = clock.together(lambda: joined(run.rendezvous(0), SGD))[0]
    with pytest.raises(ValueError, match=r"momentum = 0\.9.*has 0\.5"):
        clock.together(lambda: joined(rendezvous, SGD))
    first.leave()


@pytest.mark.parametrize("argument", ["method", "default"])
def test_a_script_that_has_both_settings_is_told_which_one_counts(tmp_path, said, argument):
    joined(Simulated(tmp_path, None, 2).rendezvous, SGD, **{argument: ob.AllReduce(ob.SGD(0.04))}).leave()
    assert len(said("has lr = 0.04, and the script's SGD, which takes its place, has 0.01")) == 1


def test_flags_count_as_typed_but_not_those_of_the_script():
    argv = ["--method", "gem", "--lr", "0.1", "--rule.weight-decay=0", "train.py", "--momentum", "0.5"]
    assert typed_variables("gem", argv, argv[5:]) == {"OFFBEAT_TYPED": "lr weight_decay"}


@pytest.mark.parametrize(
    ("name", "changes"),
    [
        ("pull-gossip", "up to 3 times the learning rate (0.03) and its momentum to the power of 8"),
        ("all-reduce", "up to 3 times the learning rate (0.03) and its momentum to the power of 8"),
        ("gem", "its momentum to the power of 2"),
        ("dana-zero", "0.5 times the learning rate (0.005)"),
    ],
)
def test_a_named_method_adapts_unasked_and_says_how(tmp_path, said, name, changes):
    joined(typed(tmp_path, name, 8)).leave()
    (line,) = said("the optimizer is")
    assert line.endswith(f"), with {changes}. That adapts it to the number of workers, which --no-adapt turns off")


@pytest.mark.parametrize(
    ("config", "options", "rate"),
    [
        ({}, {}, 3.0),
        ({"adapts": False}, {}, 1.0),
        ({}, {"adapt": False}, 1.0),
        ({"gain": 1.0}, {}, 1.0),
        ({"gain": 0.5}, {}, 0.5),
        ({"gain": 0.5, "adapts": True}, {}, 1.5),
        ({"gain": 0.5}, {"adapt": True}, 1.5),
    ],
)
def test_a_flag_an_argument_or_a_gain_keeps_the_scripts_settings(clock, config, options, rate):
    run = clock.serve(RunConfig(ob.LocalSGD(), workers=3, **config))

    def work(rendezvous):
        with joined(rendezvous, **options) as replica:
            binding = replica._manager.binding
            binding.read_tempo(replica.worker.terms, 3)
            return binding.tempo.lr_factor

    assert clock.map(work, [run.rendezvous(worker) for worker in range(3)]) == [rate] * 3


def test_several_optimizers_and_a_method_without_one_are_not_adapted_unasked(tmp_path, said):
    joined(typed(tmp_path, "local-sgd", 4), lambda parameters: [ADAMW([p]) for p in parameters]).leave()
    ob.Replica(net(), rendezvous=typed(tmp_path, "gem", 4)).leave()
    assert len(said("the optimizer is") + said("takes the steps")) == 2
    assert not said("--no-adapt")


def test_adapting_says_what_it_has_changed_or_that_it_has_not(tmp_path, said):
    joined(typed(tmp_path, "gem", 4, adapts=True)).leave()
    assert len(said("with up to 3 times the learning rate (0.03) and its momentum to the power of 4")) == 1
    joined(typed(tmp_path, "diloco", 4, adapts=True)).leave()
    assert len(said("--adapt has no effect: diloco")) == 1


def test_adapting_needs_an_optimizer(tmp_path):
    message = error_message(lambda: ob.Replica(net(), rendezvous=typed(tmp_path, "gem", 4, adapts=True)))
    assert "--adapt" in message
    assert "optimizer" in message
