"""The hooks that mkdocs calls while it builds the site. They generate pages and complete the navigation.

The page of a method is generated from its source file, and the API pages from the public names of the package. Other
pages are copies of the README, the files beside it, and the examples.
"""

import dataclasses
import inspect
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from mkdocs.structure.files import File, Files

import offbeat as ob
from offbeat.cli.catalogue import kind
from offbeat.cli.flags import described

sys.path.insert(0, str(Path(__file__).parent))
from timeline import timeline

EXAMPLE = r"examples/[\w/]+\.\w+|Dockerfile"
"""The path of a file that becomes a page of the examples."""
ROOT = Path(__file__).parent.parent
COPIED = {
    "index.md": "README.md",
    "changelog.md": "CHANGELOG.md",
    "contributing.md": "CONTRIBUTING.md",
    "security.md": "SECURITY.md",
}
"""Pages that are copies of files in the root folder of the repository."""
KINDS = {
    "server": "A server holds the model. Workers send it gradients or updates, each at its own pace.",
    "gossip": "There is no server. Each worker exchanges models with a few others.",
    "periodic": "Workers train on their own and average their models from time to time.",
    "correction": "Ways for a server method to correct stale gradients.",
}
API = {
    "training": ("Training", "Real runs, in your own training loop.", ("replica", "shared_steps", "auto")),
    "simulation": ("Simulation", "Simulated clusters and the runs on them.", ("simulator", "experiment")),
    "records": ("Records and failures", "The trace of a run, and the errors that can end it.", ("trace", "errors")),
    "tasks": ("Tasks", "Built-in models and datasets, for experiments without a script.", ("tasks",)),
    "methods": ("Kinds of method", "The base classes that methods derive from.", ("core.method", "core.master", "core.gossip", "core.periodic", "core.problem")),
    "values": ("Rules, schedules, topologies", "The building blocks of methods.", ("core",)),
}  # fmt: skip
"""Pages of the API: title, description, and modules. A public name is on the first page that has its module."""
MEMBERS = {
    "Replica": "model id workers main global_step step shard share_steps epochs steps every new_steps reduce schedule shipped "
    "model_state moving_average data_state load_data_state register_for_checkpointing state_dict load_state_dict zero_grad "
    "train eval count exchange stop finish leave",
    "MicroBatches": "all record total",
    "Cluster": "from_trace",
    "Run": "summary",
    "Supervised": "evaluate",
    "Comparison": "rows table read write",
    "Trace": "read write column times evaluations incidents notices gradients verdict shortfalls traffic wire_bytes throughput",
    "Problem": "x0 grad evaluate",
    "Method": "name combines in_place passes_gradient check init params local",
    "ServerMethod": "takes_model push pull init_server admit leave serve master sums has_sums ready",
    "Master": "begin add_worker remove_worker move sends stale reply",
    "Correction": "begin begin_worker correct sums",
    "GossipMethod": "exchanges",
    "AveragingGossipMethod": "send merge",
    "PairGossipMethod": "offer meet settle",
    "PushGossipMethod": "send receive",
    "RoundGossipMethod": "send merge",
    "PeriodicMethod": "length group contribute absorb",
    "OuterMethod": "begin outer rebase",
    "Rule": "init step slots with_slots",
    "Schedule": "at",
    "Topology": "edges weights matrix spectral_gap",
    "Fragmentation": "divide",
    "Speed": "stream",
    "Fault": "slowdown crash loses healed",
}
"""What the API shows of a class besides its fields, and so makes public. Of a base class, that is what a subclass defines."""


def on_files(files: Files, config: Any) -> Files:
    """Add the generated pages. mkdocs calls this with the files of the site."""
    for name, source in COPIED.items():
        files.append(File.generated(config, name, content=relinked((ROOT / source).read_text("utf-8"))))
    examples = [path for path in (ROOT / "examples").rglob("*") if path.suffix in (".py", ".sh", ".yaml")]
    for path in (*sorted(examples), ROOT / "Dockerfile"):
        files.append(File.generated(config, f"{path.relative_to(ROOT).as_posix()}.md", content=example(path)))
    for name, content in (*method_pages(), *api_pages()):
        files.append(File.generated(config, name, content=content))
    config.nav = navigation(config.nav, {file.src_uri for file in files.documentation_pages()})
    return files


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Change links to methods, examples and files in the root folder, so that they lead to pages of the site."""
    up = "../" * page.file.src_uri.count("/")
    markdown = re.sub(r"\[(\w+)\]\((?:\.\./)+src/offbeat/methods/[\w/]+\.py\)", rf"[\1]({up}methods/\1.md)", markdown)
    markdown = re.sub(rf"\]\((?:\.\./)+({EXAMPLE})\)", rf"]({up}\1.md)", markdown)
    markdown = re.sub(r"\]\((?:\.\./)+README\.md", f"]({up}index.md", markdown)
    return re.sub(r"\]\((?:\.\./)+([A-Z]+)\.md", lambda found: f"]({up}{found[1].lower()}.md", markdown)


def relinked(text: str) -> str:
    """The text of a file in the root folder, with links that work on the site."""
    text = re.sub(r"\]\(docs/", "](", text)
    text = re.sub(rf"\]\(({EXAMPLE})\)", r"](\1.md)", text)
    return re.sub(r"\]\(([A-Z]+)\.md", lambda found: f"]({found[1].lower()}.md", text)


def example(path: Path) -> str:
    """The page of an example: its source."""
    return f"# {path.name}\n\n```{path.suffix[1:] or 'docker'}\n{path.read_text('utf-8').rstrip()}\n```\n"


# methods


def classes() -> Iterator[type[Any]]:
    """All methods and corrections."""
    for name in ob.methods.__all__:
        if isinstance(cls := getattr(ob.methods, name), type):
            yield cls


def kind_of(cls: type[Any]) -> str:
    return kind(cls) if issubclass(cls, ob.Method) else "correction"


def method_pages() -> Iterator[tuple[str, str]]:
    """The names and texts of the methods' pages: a list of all methods, and a page for each."""
    groups = defaultdict(list)
    for cls in classes():
        groups[kind_of(cls)].append(cls)
        yield f"methods/{cls.__name__}.md", method_page(cls)
    text = ["# Methods", "", "[Choose a method](../choose.md) shows which one suits which cluster.", ""]
    for name, about in KINDS.items():
        title = {"correction": "Corrections", "periodic": "Averages"}.get(name, name.capitalize())
        text += [f"## {title}", "", about, "", "| method | |", "|---|---|"]
        text += [f"| [{cls.__name__}]({cls.__name__}.md) | {summary(cls)} |" for cls in groups.pop(name)]
        text.append("")
    assert not groups, f"KINDS lacks a description of these kinds: {', '.join(groups)}"
    yield "methods/index.md", "\n".join(text)


def summary(cls: type[Any]) -> str:
    """The first paragraph of a docstring, as a cell of a table."""
    return " ".join((inspect.getdoc(cls) or "").split("\n\n")[0].split()).replace("|", "\\|").replace("_", "\\_")


def method_page(cls: type[Any]) -> str:
    """The page of a method: docstring, loop, timeline, parameters and source."""
    module = sys.modules[cls.__module__]
    source = Path(inspect.getfile(cls)).read_text("utf-8")
    head, _, loop = (inspect.getdoc(module) or "").partition("\n\n")
    first, _, rest = (inspect.getdoc(cls) or "").partition("\n\n")
    what = f"`{cls.name}`, a {kind_of(cls)} method" if issubclass(cls, ob.Method) else "A correction"
    rest = re.sub(r"\n(?=(?:Differences from|Weight decay))", "\n\n", rest)
    text = [f"# {cls.__name__}", "", f"*{what}.* {prose(first)}", "", prose(rest), "", "## Loop", "", prose(head)]
    text += ["", f"```text\n{loop.rstrip()}\n```" if loop else "The source below is the loop.", ""]
    if issubclass(cls, ob.Method) and (picture := timeline(cls)):
        text += ["## Timeline", "", picture, ""]
    if rows := described(cls):
        text += ["## Parameters", "", "| name | default | |", "|---|---|---|"]
        text += [
            "| " + " | ".join(f"`{c}`" if i < 2 else prose(c) for i, c in enumerate(row)).replace("||", "\\|\\|") + " |"
            for row in rows
        ]
    text += [
        "",
        "## Source",
        "",
        f"`offbeat/methods/{Path(inspect.getfile(cls)).name}`",
        "",
        f"```python\n{source.rstrip()}\n```",
        "",
    ]
    return "\n".join(text)


def prose(text: str) -> str:
    """The text of a docstring as Markdown. Special characters, which occur in formulas, are escaped."""
    return re.sub(r"([*_<>\[\]|])", r"\\\1", text)


# the API


def api_entry(value: Any) -> str:
    """The directive that shows a function, or a class with its fields and its `MEMBERS`."""
    fields = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
    members = MEMBERS.get(value.__name__, "").split()
    shown = [name for name in (*getattr(value, "_fields", fields), *members) if not name.startswith("_")]
    return f"::: {value.__module__}.{value.__name__}\n    options:\n      members: {shown}\n"


def api_pages() -> Iterator[tuple[str, str]]:
    """The names and texts of the API's pages. It is an error if a public name belongs to no page."""
    left = {name: getattr(ob, name) for name in ob.__all__ if name not in ("methods", "tasks", "presets")}
    for page, (title, about, modules) in API.items():
        prefixes = tuple(f"offbeat.{module}" for module in modules)
        names = [name for name, value in left.items() if value.__module__.startswith(prefixes)]
        text = [f"# {title}", "", about, ""]
        text += [api_entry(left.pop(name)) for name in names]
        text += ["::: offbeat.simulator.presets\n"] if page == "simulation" else []
        yield f"api/{page}.md", "\n".join(text)
    trainers = ("accelerate.Accelerator", "fabric.Fabric", "huggingface.distribute", "lightning.OffbeatStrategy")
    text = [f"::: offbeat.integrations.{name}\n" for name in trainers]
    yield "api/integrations.md", "\n".join(["# Trainers", "", "Training loops of other libraries.", "", *text])
    assert not left, f"API lacks a page for these names: {', '.join(left)}"
    lines = [f"| [{title}]({page}.md) | {about} |" for page, (title, about, _) in API.items()]
    lines.append("| [Trainers](integrations.md) | `offbeat.integrations`: Hugging Face, accelerate and Lightning. |")
    lines.append("| [Methods](../methods/index.md) | `offbeat.methods`: every method and correction. |")
    yield (
        "api/index.md",
        "# API\n\nThese names are available after `import offbeat as ob`. What these pages and the manual show is [public](../compatibility.md).\n\n| page | |\n|---|---|\n"
        + "\n".join(lines)
        + "\n",
    )


# navigation


def navigation(nav: list[Any], pages: set[str]) -> list[Any]:
    """``nav`` with all ``pages``. Pages that it does not name are added to the section of their folder."""
    named = set(_named(nav))
    folders = {
        "methods": "Methods",
        "recipes": "Recipes",
        "api": "API",
        "guide": "Train",
        "evidence": "Studies",
        "performance": "Benchmarks",
        "examples": "Examples",
        "decisions": "Decisions",
        "": "Train",
    }
    sections = {title: content for entry in nav for title, content in entry.items() if isinstance(content, list)}
    sections |= {title: [] for title in ("Examples", "Studies", "Benchmarks", "Decisions")}
    for page in sorted(pages - named, key=lambda page: (not page.endswith("README.md"), page.lower())):
        folder = "examples" if page.startswith(("examples/", "Dockerfile")) else page.rpartition("/")[0]
        sections[folders[folder]].append(page)
    sections["Recipes"].append({"Examples": sections["Examples"]})
    sections["Results"] += [{title: sections[title]} for title in ("Studies", "Benchmarks") if sections[title]]
    sections["Contribute"].append({"Decisions": sections["Decisions"]})
    return nav


def _named(nav: Any) -> Iterator[str]:
    """The pages that ``nav`` names, at all levels."""
    if isinstance(nav, str):
        yield nav
    for part in nav.values() if isinstance(nav, dict) else nav if isinstance(nav, list) else ():
        yield from _named(part)
