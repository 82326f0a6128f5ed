"""A host that has the pretrained weights: the first worker uploads only what differs from them."""

import re
from pathlib import Path

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.kernels import blocks
from offbeat.model.layout import layout_of
from offbeat.run_folder.model_file import write_tensors
from offbeat.run_folder.weights import Weights
from offbeat.trace import Traffic
from tests.support.loaders import Serve, run_config
from tests.support.runs import Processes, wait_until
from tests.support.small import error_message, vector


def net(seed: int = 0) -> nn.Module:
    """With small blocks, the body has 8 blocks and the head one."""
    torch.manual_seed(seed)
    return nn.ModuleDict({"body": nn.Linear(16, 32, bias=False), "head": nn.Linear(32, 2, bias=False)})


@pytest.mark.usefixtures("small_blocks")
@pytest.mark.parametrize("method", [ob.SparseLoCo(), ob.DiLoCo()], ids=["server", "peers"])
@pytest.mark.parametrize(("seed", "uploaded"), [(0, 64), (1, 576)], ids=["its body", "another model"])
def test_the_run_begins_with_the_model_of_the_worker(
    serve: Serve, tmp_path: Path, method: ob.Method, seed: int, uploaded: int
) -> None:
    write_tensors(tmp_path, "model", {"body.weight": net(seed).state_dict()["body.weight"]})
    run = serve(run_config(method, workers=1, transport="tcp"), weights=Weights(tmp_path))
    replica = ob.Replica(net(), rendezvous=run.rendezvous(0))
    assert torch.equal(run.x(), vector(net()))
    replica.leave(done=False)
    run.stop()
    sent = sum(note.sent for note in run.trace().entries() if isinstance(note, Traffic) and note.what == "models")
    assert sent == 4 * (uploaded + 576 * isinstance(method, ob.DiLoCo))  # a peer that leaves hands its model in
    assert any("give the files that the script loads" in line for line in run.log_lines) == bool(seed)


def test_the_flag_of_the_server_gives_it_the_weights(processes: Processes) -> None:
    file = write_tensors(processes.folder, "model", net().state_dict())
    server = processes.offbeat("server", "--method", "asgd", "--gradients", "1", "--weights", str(file))
    address = wait_until(lambda: re.search(r"--server (\S+) SCRIPT", processes.output(server)), "its address")[1]
    worker = processes.offbeat("worker", "--server", address, "--task", f"Quadratic(d={2 * blocks.LARGE})")
    assert (processes.wait(worker), processes.wait(server)) == (0, 0)
    assert "blocks of worker 0's model are in --weights" in processes.output(server)


def test_tensors_are_found_without_their_prefixes_and_in_other_dtypes(tmp_path: Path) -> None:
    safetensors = pytest.importorskip("safetensors.torch")
    model = nn.ModuleDict({"around": net()}).bfloat16()
    body, head = model["around"].state_dict().items()
    safetensors.save_file(dict([body]), tmp_path / "one.safetensors")
    safetensors.save_file(dict([head]), tmp_path / "two.safetensors")
    torch.save(dict([body]) | {head[0]: head[1].T}, tmp_path / "model.pt")
    x = vector(model).float()
    assert torch.equal(Weights(tmp_path).vector(layout_of(model), torch.float32), x)
    x[512:] = 0  # its shape differs
    assert torch.equal(Weights(tmp_path / "model.pt").vector(layout_of(model), torch.float32), x)


def test_weights_that_cannot_be_read_are_refused(tmp_path: Path) -> None:
    assert f"{tmp_path} have no tensors: give a folder" in error_message(lambda: Weights(tmp_path))
    assert "No such file" in error_message(lambda: Weights(tmp_path / "missing"))
    file = write_tensors(tmp_path, "model", net().state_dict())
    file.write_bytes(file.read_bytes()[:-4])
    assert "a download that broke off" in error_message(lambda: Weights(tmp_path))
    for other in file, tmp_path / "config.json":
        for content in b"", b'{"a": "text that is no model"}':
            other.write_bytes(content)
            assert f"{other} cannot be read" in error_message(lambda other=other: Weights(other))
