"""The settings with which any optimizer steps at a tempo, also if its step is compiled."""

import contextlib
import copy
from types import SimpleNamespace

import pytest
import torch
from torch import optim

from offbeat.core.descent import Tempo
from offbeat.replica.adjustment import Adjustment

TEMPO = Tempo(1.5, 4.0)
SUM = 1.5 * (1 - 0.9**4) / (1 - 0.9)


class Own(optim.Optimizer):
    def __init__(self, params, **defaults):
        super().__init__(params, {"lr": 1.0} | defaults)

    def step(self):
        pass


def weights():
    p = torch.ones(4, 4, requires_grad=True)
    p.grad = torch.eye(4)
    return [p]


def adjusted(optimizer, tempo=TEMPO):
    """The adjustment of ``optimizer``, the node whose state is its tempo, and the list of its warnings."""
    node, said = SimpleNamespace(state=tempo), []
    log = SimpleNamespace(warning=said.append)
    worker = SimpleNamespace(tempo=lambda keeps_momentum: node.state, incarnation=0, is_simulated=False, log=log)
    return Adjustment(optimizer, SimpleNamespace(worker=worker, weight=1, alone=True), lambda: True), node, said


def changes(optimizer):
    """The settings that differ in a step, and the warnings of two steps."""
    adjustment, _, said = adjusted(optimizer)
    group = optimizer.param_groups[0]
    own = dict(group)
    for _ in range(2):
        with adjustment.applied():
            changed = {key: value for key, value in group.items() if key != "params" and value != own[key]}
        assert group == own
    return changed, said


def approximately(settings):
    return {key: pytest.approx(value) for key, value in settings.items()}


def of_bitsandbytes(name, betas, eps):
    optimizer = Own(weights(), betas=betas, eps=eps)
    optimizer.optimizer_name = name
    return optimizer


KNOWN = {
    "SGD": (lambda: optim.SGD(weights(), 1.0, 0.9), {"lr": SUM, "momentum": 0.9**4}),
    "plain SGD": (lambda: optim.SGD(weights(), 1.0), {"lr": 1.5}),
    "RMSprop": (lambda: optim.RMSprop(weights(), 1.0, momentum=0.9), {"lr": SUM, "momentum": 0.9**4}),
    "AdamW": (lambda: optim.AdamW(weights(), 1.0), {"lr": 1.5, "betas": (0.9**4, 0.999)}),
    "Adadelta": (lambda: optim.Adadelta(weights(), 0.7), {"lr": 1.05}),
    "ASGD": (lambda: optim.ASGD(weights(), 1.0), {"lr": 1.5}),
    "Muon": (lambda: Own(weights(), momentum=0.95, ns_steps=5), {"lr": 1.5, "momentum": 0.95**4}),
    "Lion": (lambda: Own(weights(), betas=(0.9, 0.99)), {"lr": 1.5, "betas": (0.9, 0.99**4)}),
    "LARS": (lambda: Own(weights(), momentum=0.9, dampening=0, eps=1e-8), {"lr": SUM, "momentum": 0.9**4}),
    "Adan": (lambda: Own(weights(), betas=(0.98, 0.92, 0.99), eps=1e-8), {"lr": 1.5, "betas": (0.98**4, 0.92, 0.99)}),
    "Adafactor": (lambda: Own(weights(), lr=None, beta1=0.9, decay_rate=-0.8), {"beta1": 0.9**4}),
    "schedule-free": (lambda: Own(weights(), betas=(0.9, 0.999), eps=1e-8, train_mode=True), {"lr": 1.5}),
    "8-bit Adam": (lambda: of_bitsandbytes("adam", (0.9, 0.99), 1e-8), {"lr": 1.5, "betas": (0.9**4, 0.99)}),
    "8-bit Lion": (lambda: of_bitsandbytes("lion", (0.9, 0.99), 0.0), {"lr": 1.5, "betas": (0.9, 0.99**4)}),
    "8-bit SGD": (lambda: of_bitsandbytes("momentum", (0.9, 0), 0.0), {"lr": SUM, "betas": (0.9**4, 0)}),
    "8-bit RMSprop": (lambda: of_bitsandbytes("rmsprop", (0.99, 0), 1e-8), {"lr": 1.5}),
}


@pytest.mark.parametrize("kind", KNOWN)
def test_the_keys_of_a_group_show_its_momentum(kind):
    make, expected = KNOWN[kind]
    assert changes(make()) == (approximately(expected), [])


@pytest.mark.skipif(not hasattr(optim, "Muon"), reason="this torch has no Muon")
def test_the_muon_of_torch_gets_a_shorter_momentum():
    assert changes(optim.Muon(weights(), 1.0)) == (approximately({"lr": 1.5, "momentum": 0.95**4}), [])


def test_the_adafactor_of_transformers_gets_a_shorter_momentum():
    optimizer = pytest.importorskip("transformers.optimization").Adafactor(weights(), beta1=0.9)
    assert changes(optimizer) == (approximately({"beta1": 0.9**4}), [])


@pytest.mark.parametrize(
    ("key", "expected"), [("momentum", {"lr": 1.5, "momentum": 0.9**4}), ("mu", {"lr": 1.5})], ids=["sum?", "any?"]
)
def test_a_key_of_unknown_meaning_never_lengthens_the_steps_and_is_named_once(key, expected):
    changed, (warning,) = changes(Own(weights(), **{key: 0.9}))
    assert changed == approximately(expected)
    assert f"{key!r} of Own" in warning
    assert f'optimizer.offbeat_momentum to {{"{key}": "sum"}}' in warning


def test_a_worker_that_is_alone_is_not_warned():
    adjustment, _, said = adjusted(Own(weights(), mu=0.9), Tempo(0.25))
    with adjustment.applied():
        assert adjustment.optimizer.param_groups[0]["lr"] == 0.25
    assert not said


@pytest.mark.parametrize(
    ("declared", "expected"),
    [
        ({"mu": "sum"}, {"lr": SUM, "mu": 0.9**4}),
        ({"mu": "average", "decays[1]": "average"}, {"lr": 1.5, "mu": 0.9**4, "decays": (0.7, 0.8**4)}),
        ({}, {"lr": 1.5}),
    ],
    ids=str,
)
def test_an_optimizer_can_declare_its_momentum(declared, expected):
    optimizer = Own(weights(), mu=0.9, decays=(0.7, 0.8), momentum=0.6)
    optimizer.offbeat_momentum = declared
    assert changes(optimizer) == (approximately(expected), [])


@pytest.mark.parametrize(
    ("declared", "text"),
    [
        ("sum", "Own.offbeat_momentum = 'sum': must map each key"),
        ({"mu": "mean"}, 'to "sum" or "average"'),
        ({"nu": "sum"}, "no parameter group has a number 'nu': name one of betas, lr, mu"),
        ({"betas": "average"}, r'as in "betas\[0\]"'),
        ({"betas[2]": "average"}, "no parameter group has a number"),
    ],
    ids=str,
)
def test_a_wrong_declaration_is_refused_before_the_first_step(declared, text):
    optimizer = Own(weights(), mu=0.9, betas=(0.9, 0.99))
    optimizer.offbeat_momentum = declared
    with pytest.raises(ValueError, match=text):
        adjusted(optimizer)


def test_settings_that_are_tensors_are_changed_in_place_and_once_if_groups_share_them():
    lr, betas = torch.tensor(0.5), (torch.tensor(0.9), torch.tensor(0.99))
    optimizer, own = optim.Adam([{"params": weights()}, {"params": weights()}], lr, betas), copy.deepcopy((lr, betas))
    held = [(group["lr"], group["betas"][0]) for group in optimizer.param_groups]
    with adjusted(optimizer)[0].applied():
        for group, (rate, beta) in zip(optimizer.param_groups, held, strict=True):
            assert group["lr"] is rate
            assert group["betas"][0] is beta
            assert (float(rate), float(beta)) == pytest.approx((0.75, 0.9**4))
    assert all((group["lr"], group["betas"]) == own for group in optimizer.param_groups)


def test_groups_that_share_a_tensor_may_need_different_rates():
    groups = [{"params": weights()}, {"params": weights(), "momentum": 0.9}]
    optimizer = optim.SGD(groups, lr := torch.tensor(1.0))
    with adjusted(optimizer)[0].applied():
        assert [float(group["lr"]) for group in optimizer.param_groups] == pytest.approx([1.5, SUM])
    assert all(group["lr"] is lr for group in optimizer.param_groups)
    assert lr == 1


COMPILED = {
    "AdamW": lambda p: optim.AdamW(p, 0.01),
    "a tensor": lambda p: optim.AdamW(p, torch.tensor(0.01)),
    "foreach": lambda p: optim.AdamW(p, 0.01, foreach=True),
    "SGD": lambda p: optim.SGD(p, 0.01, 0.9),
}


@pytest.mark.parametrize(
    ("kind", "by_script"), [*((kind, False) for kind in COMPILED), ("AdamW", True)], ids=lambda value: str(value)
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning:torch")  # the compiler imports deprecated parts of torch
def test_a_compiled_step_follows_the_tempo_without_being_compiled_again(kind, by_script):
    from functorch.compile import make_boxed_func
    from torch._dynamo.backends.common import aot_autograd

    torch.compiler.reset()
    graphs, ours, plain = [], COMPILED[kind](weights()), COMPILED[kind](weights())
    backend = aot_autograd(fw_compiler=lambda graph, _: graphs.append(graph) or make_boxed_func(graph.forward))
    step = torch.compile(ours.step, backend=backend)
    (adjustment, node, _), (_, plain_node, _) = adjusted(ours, Tempo()), adjusted(plain, Tempo())
    counts = []
    for k in range(12):
        if k:
            node.state = Tempo(1 + k / 20, 3.5 + k / 10)
            plain_node.state = Tempo(1.0 if kind == "foreach" else 1 + k / 20, 4.0)
        if by_script:
            step()
        else:
            with adjustment.applied():
                step()
        plain.step()
        counts.append(len(graphs))
    torch.compiler.reset()
    assert 0 < counts[2] == counts[-1]
    torch.testing.assert_close(*(each.param_groups[0]["params"] for each in (ours, plain)))


@pytest.mark.parametrize("rate", [float, torch.tensor])
@pytest.mark.parametrize("is_own", [False, True], ids=["the replica steps", "the script steps"])
@pytest.mark.parametrize("place", ["closure", "pre", "post"])
def test_code_of_the_script_within_a_step_reads_and_sets_its_own_rate(place, is_own, rate):
    optimizer = optim.SGD(parameters := weights(), rate(1.0))
    group, seen = optimizer.param_groups[0], []

    def halve(*_):
        seen.append(float(group["lr"]))
        group["lr"] *= 0.5

    if place != "closure":
        getattr(optimizer, f"register_step_{place}_hook")(halve)
    adjustment, *_ = adjusted(optimizer)
    with contextlib.nullcontext() if is_own else adjustment.applied():
        optimizer.step(halve if place == "closure" else None)
    assert (seen, float(group["lr"])) == ([1.0], 0.5)
    assert parameters[0][0, 0] == 1 - TEMPO.lr_factor * (1.0 if place == "post" else 0.5)
