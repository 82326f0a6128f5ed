"""Which GPUs count as usable, what they are called, and the warning about a model on the CPU beside one."""

import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import nn

import offbeat as ob
from offbeat.runtime.worker import gpus
from offbeat.runtime.worker.gpus import _has_amd_card
from tests.support.fake_gpus import pretend_cuda
from tests.support.loaders import Serve, leave_run, make_replicas, run_config

CPU = torch.device("cpu")


@pytest.fixture(autouse=True)
def _no_gpu(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "CUDA_VISIBLE_DEVICES", "HIP_VISIBLE_DEVICES", "ZE_AFFINITY_MASK", "OFFBEAT_ALLOW_CPU":
        monkeypatch.delenv(name, raising=False)
    for module in torch.cuda, torch.xpu, torch.backends.mps:
        monkeypatch.setattr(module, "is_available", lambda: False)
    monkeypatch.setattr(gpus, "sys", SimpleNamespace(platform="linux"))
    monkeypatch.setattr(gpus, "shutil", SimpleNamespace(which=lambda name: None))
    monkeypatch.setattr(gpus, "_has_amd_card", lambda: False)


def pretend_driver(monkeypatch: pytest.MonkeyPatch, answer: bytes | Exception) -> None:
    """Let ``nvidia-smi`` exist, and print or raise ``answer``."""

    def run(*_: Any, **__: Any) -> Any:
        if isinstance(answer, Exception):
            raise answer
        return SimpleNamespace(stdout=answer)

    monkeypatch.setattr(gpus.shutil, "which", lambda name: name)
    monkeypatch.setattr(subprocess, "run", run)


def test_gpus_with_a_driver_that_is_too_old_do_not_count(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    assert gpus.usable_gpus()[1] == []


@pytest.mark.parametrize(
    ("built", "usable"),
    [(["sm_75", "sm_86", "sm_90a"], ["1"]), (["sm_60", "sm_86"], ["0", "1"]), (["sm_90", "compute_90"], ["2"])],
)
def test_gpus_for_which_torch_has_no_kernels_do_not_count(
    built: list[str], usable: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_cuda(monkeypatch, 3)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: built)
    monkeypatch.setattr(torch.cuda, "get_device_capability", [(6, 1), (8, 9), (12, 0)].__getitem__)
    assert gpus.usable_gpus() == ("CUDA_VISIBLE_DEVICES", usable)


@pytest.mark.parametrize(("built", "usable"), [(["gfx1100", "gfx942"], ["1"]), (["gfx11-generic"], ["0", "1"])])
def test_the_gpu_inside_a_processor_of_amd_does_not_count_beside_a_card(
    built: list[str], usable: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_cuda(monkeypatch, 2)
    monkeypatch.setattr(torch.version, "hip", "7.0")
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: built)
    cards = [SimpleNamespace(gcnArchName=name) for name in ("gfx1036", "gfx1100:xnack-")]
    monkeypatch.setattr(torch.cuda, "get_device_properties", cards.__getitem__)
    assert gpus.usable_gpus()[1] == usable


def test_gpus_of_intel_count_and_have_names(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.xpu, "is_available", lambda: True)
    monkeypatch.setattr(torch.xpu, "device_count", lambda: 2)
    monkeypatch.setattr(torch.xpu, "get_device_name", lambda device: "Intel(R) Arc(TM) A770 Graphics")
    assert gpus.usable_gpus() == ("ZE_AFFINITY_MASK", ["0", "1"])
    assert gpus.describe_devices([torch.device("xpu", 1)]) == "xpu:1, Intel Arc A770 Graphics"


def test_a_gpu_has_its_name_and_the_number_that_its_machine_gives_it(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cuda(monkeypatch, 1)
    first = torch.device("cuda", 0)
    assert gpus.describe_devices([first, first]) == "cuda:0, RTX 4070"
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3")
    assert gpus.describe_devices([first, CPU]) == "cpu + cuda:3, RTX 4070"
    monkeypatch.setattr(torch.backends.mps, "get_name", lambda: "Apple M2", raising=False)
    assert gpus.describe_devices([torch.device("mps", 0)]) == "mps, Apple M2"
    monkeypatch.delattr(torch.backends.mps, "get_name")
    assert gpus.describe_devices([torch.device("mps", 0)]) == "mps"


@pytest.mark.parametrize(
    ("cuda", "driver", "cure"),
    [
        (None, "581.57", "is built without CUDA, as is the one that pip installs on Windows"),
        ("13.0", "550.54.14", "its driver has version 550, and torch"),
        ("12.6", "550.54.14", "torch.cuda.init()"),
    ],
)
def test_a_card_that_torch_cannot_see_is_named_with_the_cure(
    cuda: str | None, driver: str, cure: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pretend_driver(monkeypatch, f"NVIDIA GeForce RTX 4070, {driver}\r\nTesla T4, {driver}\r\n".encode())
    monkeypatch.setattr(torch.version, "cuda", cuda)
    warning = gpus.unused_gpu([CPU])
    assert warning.startswith("the model is on the CPU, although its machine has an NVIDIA GeForce RTX 4070: ")
    assert cure in warning


@pytest.mark.parametrize("answer", [b"No devices were found\n", OSError(), subprocess.TimeoutExpired("nvidia-smi", 1)])
def test_a_machine_without_a_card_gets_no_warning(answer: bytes | Exception, monkeypatch: pytest.MonkeyPatch) -> None:
    assert gpus.unused_gpu([CPU]) == ""
    pretend_driver(monkeypatch, answer)
    assert gpus.unused_gpu([CPU]) == ""


def test_a_mac_whose_system_is_too_old_is_told_so(monkeypatch: pytest.MonkeyPatch) -> None:
    gpus.sys.platform = "darwin"
    monkeypatch.setattr(gpus, "platform", SimpleNamespace(machine=lambda: "arm64", mac_ver=lambda: ("14.7",)))
    monkeypatch.setattr(torch.backends.mps, "is_built", lambda: True)
    assert "cannot use it on macOS 14.7. Update macOS, or install an older torch" in gpus.unused_gpu([CPU])
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    assert 'call model.to("mps")' in gpus.unused_gpu([CPU])


@pytest.mark.parametrize(("memory", "is_card"), [(16 << 30, True), (512 << 20, False)])
def test_a_card_of_amd_is_known_by_its_memory(
    memory: int, is_card: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gpus, "_has_amd_card", lambda: _has_amd_card(tmp_path))
    monkeypatch.setattr(torch.version, "hip", None)
    for file in tmp_path / "sys/class/drm/card1/device/mem_info_vram_total", tmp_path / "dev/kfd":
        assert gpus.unused_gpu([CPU]) == ""
        file.parent.mkdir(parents=True)
        file.write_text(f"{memory}\n")
    assert ("Install a build for ROCm" in gpus.unused_gpu([CPU])) is is_card


def test_there_is_no_warning_if_the_gpu_is_used_or_left_out_on_purpose(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_driver(monkeypatch, b"Tesla T4, 550.54\n")
    assert gpus.unused_gpu([CPU])
    assert not gpus.unused_gpu([CPU, torch.device("cuda", 0)])
    for name, value in ("CUDA_VISIBLE_DEVICES", "-1"), ("OFFBEAT_ALLOW_CPU", "1"):
        with monkeypatch.context() as patch:
            patch.setenv(name, value)
            assert not gpus.unused_gpu([CPU])
    monkeypatch.setenv("OFFBEAT_ALLOW_CPU", "yes")
    with pytest.raises(ValueError, match="OFFBEAT_ALLOW_CPU = 'yes': must be 0 or 1"):
        gpus.unused_gpu([CPU])


def test_a_script_that_never_moves_its_model_is_warned_alone_and_in_a_run(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    pretend_cuda(monkeypatch, 1)
    cure = 'call model.to("cuda") before you create the Replica'
    ob.Replica(nn.Linear(1, 1), ob.ASGD()).leave()
    assert caplog.text.count(cure) == 1
    run = serve(run_config(workers=2))
    replicas = make_replicas(run)
    status = run.server.status()
    assert ([cure in text for _, _, text in status["notices"]], status["devices"]) == ([True], {"0": "cpu", "1": "cpu"})
    leave_run(run, *replicas)
