"""The structure of the package: which part may import which, and that no imports form a circle."""

import ast
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

import offbeat

ROOT = Path(offbeat.__file__).parent
FILES = sorted(ROOT.rglob("*.py"))
PARTS = {path.stem if path.parent == ROOT else path.relative_to(ROOT).parts[0] for path in FILES}

ALL_PARTS, ANY_PACKAGE = PARTS | {"__version__"}, None
PYWIN32 = {"pywintypes", "win32api", "win32con", "win32file", "win32job", "win32pipe", "win32security"}

ALLOWED_IMPORTS: dict[str, tuple[set[str], set[str] | None]] = {
    # part of the package: (parts it may import, third-party packages it may import)
    "core": ({"core"}, {"torch"}),
    "auto": ({"auto", "core", "methods", "shared_steps", "trace"}, {"torch"}),
    "shared_steps": ({"core", "kernels", "methods", "model", "shared_steps"}, {"msgspec", "torch"}),
    "methods": ({"core", "methods"}, {"lazy_loader", "torch"}),
    "_base": ({"_base", "__version__"}, {"psutil", "torch", *PYWIN32}),
    "compat": ({"_base", "compat"}, set()),
    "overlay": ({"_base", "compat", "overlay"}, {"filelock", "wrapt"}),
    "errors": ({"trace"}, set()),
    "storage": ({"_base", "core", "model", "storage"}, {"torch", "xxhash"}),
    "trace": ({"_base", "core", "storage"}, {"msgspec", "torch"}),
    "model": ({"core", "kernels", "model"}, {"torch"}),
    "tasks": ({"_base", "core", "model", "tasks"}, ANY_PACKAGE),
    "watch": ({"_base", "trace", "tracking", "watch"}, set()),
    "integrations": (
        {"_base", "compat", "core", "integrations", "overlay", "ray", "replica", "runtime"},
        {"accelerate", "lightning", "ray", "torch", "transformers", "wrapt"},
    ),
    "ray": (
        {"_base", "core", "errors", "launcher", "names", "overlay", "replica", "runtime", "trace"},
        {"ray", "torch"},
    ),
    "tracking": ({"_base", "tracking"}, {"mlflow", "torch", "wandb"}),
    "kernels": ({"_base", "core", "kernels"}, {"llvmlite", "numba", "numpy", "torch"}),
    "simulator": (
        {
            "_base",
            "auto",
            "core",
            "errors",
            "kernels",
            "methods",
            "model",
            "shared_steps",
            "simulator",
            "storage",
            "trace",
        },
        {"lazy_loader", "torch"},
    ),
    "runtime": (
        {"_base", "auto", "core", "errors", "kernels", "model", "runtime", "shared_steps", "storage", "trace"},
        {"msgspec", "numpy", "psutil", "safetensors", "torch", "xxhash"},
    ),
    "launcher": ({"_base", "errors", "launcher", "runtime", "watch"}, {"filelock", "fsspec"}),
    "replica": (
        {
            "auto",
            "_base",
            "compat",
            "core",
            "errors",
            "kernels",
            "launcher",
            "model",
            "names",
            "overlay",
            "replica",
            "runtime",
            "shared_steps",
            "simulator",
            "storage",
            "trace",
        },
        {"filelock", "msgspec", "torch"},
    ),
    "unchanged": ({"_base", "compat", "core", "errors", "replica", "runtime", "unchanged"}, {"torch", "wrapt"}),
    "ddp": (
        {"_base", "cli", "compat", "core", "ddp", "launcher", "methods", "names", "replica", "runtime", "unchanged"},
        {"torch", "wrapt"},
    ),
    "experiment": (ALL_PARTS, ANY_PACKAGE),
    "reproduce": (ALL_PARTS, {"matplotlib", "torch"}),
    "report": (ALL_PARTS, ANY_PACKAGE),
    "predict": (
        {"auto", "core", "errors", "names", "predict", "report", "shared_steps", "simulator", "tasks", "trace"},
        {"torch"},
    ),
    "names": (ALL_PARTS, ANY_PACKAGE),
    "cli": (ALL_PARTS, ANY_PACKAGE),
    "__main__": (ALL_PARTS, ANY_PACKAGE),
    "__init__": ({"_base", "methods"}, {"lazy_loader"}),
}

LAYERS = {
    "checkpoints.run_copy": "runtime.worker.run_copy",
    "checkpoints.copy_writer": "runtime.worker.copy_writer",
    "checkpoints.file": "runtime.host.checkpoint_file",
    "checkpoints.store": "runtime.host.checkpoint_store",
    "checkpoints.transport": "runtime.protocol.hosting.checkpoint_transport",
    "checkpoints": "runtime.protocol.accounts.checkpoints",
    "shared_steps.host": "runtime.protocol.hosting.shared",
    "shared_steps.worker": "runtime.worker.shared",
    "shared_steps.script": "replica.data.shared",
    "whole_steps.host": "runtime.protocol.whole",
    "whole_steps.lead_limit": "runtime.protocol.accounts.whole",
    "whole_steps": "runtime.worker.whole",
    "replica.guesses.bystanders": "replica.bystanders",
    "runtime.peers.protocol.machine": "runtime.protocol.peer",
    "runtime.peers.protocol": "runtime.protocol.peers",
    "runtime.peers.host.coordinator": "runtime.protocol.coordinator",
    "runtime.peers.host": "runtime.protocol.hosting.peers",
    "runtime.peers.worker": "runtime.worker.peers",
    "runtime.peers.io": "runtime.io.peers",
}
"""The folders of features have parts in several layers. Each part obeys the rules of its layer."""


def layered(module: tuple[str, ...]) -> tuple[str, ...]:
    """The name that a module would have in its layer."""
    for part, layer in LAYERS.items():
        if module[: len(prefix := (ROOT.name, *part.split(".")))] == prefix:
            return ROOT.name, *layer.split("."), *module[len(prefix) :]
    return module


def module_name(path: Path) -> tuple[str, ...]:
    parts = path.relative_to(ROOT.parent).with_suffix("").parts
    return layered(parts[:-1] if parts[-1] == "__init__" else parts)


def files_in(layer: str) -> list[Path]:
    prefix = ROOT.name, *layer.split(".")
    return [path for path in FILES if module_name(path)[: len(prefix)] == prefix]


def imports_of(path: Path) -> Iterator[tuple[str, ...]]:
    return map(layered, imports(parsed(path), path.parent.relative_to(ROOT.parent).parts))


@cache
def parsed(path: Path) -> ast.Module:
    """The imports and the classes anywhere in a file, the latter by their names only."""
    nodes = list(ast.walk(ast.parse(path.read_text("utf-8"))))
    classes = [ast.ClassDef(node.name, [], [], [], []) for node in nodes if isinstance(node, ast.ClassDef)]
    return ast.Module([node for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)] + classes, [])


def imports(tree: ast.AST, package: tuple[str, ...]) -> Iterator[tuple[str, ...]]:
    """The name of each module that the source of a module in ``package`` imports anywhere, split at the dots."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (tuple(alias.name.split(".")) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) + 1 - node.level] if node.level else ()
            base += tuple(node.module.split(".")) if node.module else ()
            yield from ((*base, alias.name) for alias in node.names)


@pytest.mark.parametrize("path", FILES, ids=lambda p: str(p.relative_to(ROOT)))
def test_each_part_imports_only_what_it_may(path: Path) -> None:
    relative = path.relative_to(ROOT)
    part = (*module_name(path), "__init__")[1]
    assert part in ALLOWED_IMPORTS, f"no entry for {part} in ALLOWED_IMPORTS"
    parts, packages = ALLOWED_IMPORTS[part]
    for module in imports_of(path):
        top = module[0]
        if top == ROOT.name:
            target = module[1] if len(module) > 1 else "__init__"
            assert target in parts, f"{relative} must not import {'.'.join(module)}"
        elif top not in sys.stdlib_module_names:
            assert packages is None or top in packages, f"{relative} must not import {top}"


@pytest.mark.parametrize("depth", [2, 3, None], ids=["packages", "their folders", "modules"])
def test_no_imports_form_a_circle(depth: int | None) -> None:
    """Imports in functions and for annotations count. ``offbeat`` itself does not: it loads its names on first use."""
    modules = {module_name(path): path for path in FILES}
    imported: dict[str, set[str]] = defaultdict(set)
    for name, path in modules.items():
        for target in imports_of(path):
            target = target if target in modules else target[:-1]
            if target in modules and len(target) > 1 and target[:depth] != name[:depth]:
                imported[".".join(name[:depth])].add(".".join(target[:depth]))
    assert len(imported) > 10
    TopologicalSorter(imported).prepare()  # its CycleError names the circle


def test_no_two_classes_have_the_same_name() -> None:
    """So a name in a traceback, a docstring or a search means one thing."""
    places: dict[str, list[str]] = defaultdict(list)
    for path in FILES:
        for node in ast.walk(parsed(path)):
            if isinstance(node, ast.ClassDef):
                places[node.name].append(str(path.relative_to(ROOT)))
    assert len(places) > 500
    assert {name: paths for name, paths in places.items() if len(paths) > 1} == {}


FORBIDDEN_MODULES = {
    "socket",
    "selectors",
    "select",
    "threading",
    "queue",
    "time",
    "os",
    "subprocess",
    "asyncio",
    "logging",
}


@pytest.mark.parametrize("path", files_in("runtime.protocol"), ids=lambda p: p.name)
def test_the_protocol_has_no_socket_thread_or_clock(path: Path) -> None:
    """The effects of a machine depend on its events alone, so that each of its failures can be reproduced."""
    for module in imports_of(path):
        assert module[0] not in FORBIDDEN_MODULES, f"{path.name} must not import {module[0]}"
        allowed = module[:2] != (ROOT.name, "runtime") or module[:3] == (ROOT.name, "runtime", "protocol")
        assert allowed, f"{path.name} must not import {'.'.join(module)}"


def test_the_folders_of_the_protocol_import_in_one_direction() -> None:
    protocol, used = (ROOT.name, "runtime", "protocol"), defaultdict(set)
    for path in (path for path in files_in("runtime.protocol") if len(module_name(path)) > 4):
        folder = module_name(path)[3]
        targets = {module[3] for module in imports_of(path) if module[:3] == protocol}
        used[folder] |= targets - {folder, "config", "fields"}
    assert used == {
        "accounts": set(),
        "tensors": set(),
        "wire": {"accounts", "tensors"},
        "hosting": {"accounts", "tensors", "wire"},
        "peers": {"tensors", "wire"},
    }


@pytest.mark.parametrize(("folder", "other"), [("shared_steps", "whole_steps"), ("whole_steps", "shared_steps")])
def test_the_two_kinds_of_step_do_not_import_each_other(folder: str, other: str) -> None:
    paths = list((ROOT / folder).rglob("*.py"))
    assert len(paths) > 3
    for path in paths:
        modules = imports(parsed(path), path.parent.relative_to(ROOT.parent).parts)
        assert [module for module in modules if module[:2] == (ROOT.name, other)] == [], path.name


@pytest.mark.parametrize("folder", ["shared_steps", "whole_steps", "checkpoints", "compat"])
def test_no_feature_imports_the_replica_or_the_simulator_that_use_it(folder: str) -> None:
    for path in (ROOT / folder).rglob("*.py"):
        modules = imports(parsed(path), path.parent.relative_to(ROOT.parent).parts)
        assert {module[:2] for module in modules}.isdisjoint({(ROOT.name, "replica"), (ROOT.name, "simulator")}), path


ROLE_TESTS = {
    # where a loop or an engine is chosen
    r"\bRole\.[A-Z]+\b(?!`)": {
        *("parameter_server/clocked.py", "host/automatic.py"),
        *("runtime/protocol/accounts/dispatcher.py", "runtime/protocol/hosting/records.py"),
    },
    r"\.is_to_help\b": {"replica/data/shard.py"},
    # what a role promises beyond its steps: the order of the data, and whose weights are the result
    r"\.(owns_run|adds_to_model)\b": {
        *("parameter_server/clocked.py", "replica/data/origins.py", "replica/data/passes.py", "replica/harness.py"),
        *("replica/model_sync.py", "replica/result.py", "replica/stepper.py"),
    },
}


@pytest.mark.parametrize("pattern", ROLE_TESTS)
def test_only_the_listed_files_outside_of_shared_steps_ask_for_a_role(pattern: str) -> None:
    outside = (path for path in FILES if not path.is_relative_to(ROOT / "shared_steps"))
    asking = {path.relative_to(ROOT).as_posix() for path in outside if re.search(pattern, path.read_text("utf-8"))}
    assert asking == ROLE_TESTS[pattern]


def test_every_form_of_import_is_found() -> None:
    text = "import a.b\ndef f():\n    from ..tasks import x\n    from . import y\n    from .. import z\nfrom offbeat.cli import w"
    assert set(imports(ast.parse(text), ("offbeat", "core"))) == {
        ("a", "b"),
        ("offbeat", "tasks", "x"),
        ("offbeat", "core", "y"),
        ("offbeat", "z"),
        ("offbeat", "cli", "w"),
    }


def attributes(path: Path) -> Iterator[tuple[str, ast.Attribute]]:
    """Each use of an attribute in a file, after the last name of its owner: "passes" for ``self._passes.position``."""
    for node in ast.walk(ast.parse(path.read_text("utf-8"))):
        if isinstance(node, ast.Attribute):
            yield getattr(node.value, "attr", getattr(node.value, "id", "")).lstrip("_"), node


@pytest.mark.parametrize("path", files_in("integrations"), ids=lambda p: f"{p.parent.name}/{p.name}")
def test_an_integration_reaches_into_a_replica_only_through_its_harness(path: Path) -> None:
    for owner, node in attributes(path):
        if owner in ("replica", "harness"):
            place = f"{path.name}:{node.lineno}"
            is_inner = node.attr.startswith("_") or node.attr in ("passes", "worker", "flat", "ranks")
            assert not is_inner, f"{place} uses {owner}.{node.attr}: give Harness a method"
            assert isinstance(node.ctx, ast.Load), f"{place} sets {owner}.{node.attr}: give Harness a method"


def test_only_the_passes_and_their_cursor_set_their_own_fields() -> None:
    uses = [
        (f"{path.name}:{node.lineno}", node)
        for path in files_in("replica")
        for owner, node in attributes(path)
        if owner in ("passes", "cursor")
    ]
    assert len(uses) > 100
    assert [place for place, node in uses if not isinstance(node.ctx, ast.Load)] == []
