"""The documentation is right: its Python runs, its commands are valid, quoted messages exist, and links work.

The blocks of a page share a namespace and a folder. Two kinds of HTML comments before a block are for these tests:
``<!-- hidden`` with lines of Python that the block needs, and ``<!-- not run: why -->``. A block with a title is
written to a file of that name and then run. Blocks are found with markdown-it, which rich requires, because packages
that run the code of Markdown files support neither titles nor commands.
"""

import inspect
import pkgutil
import re
import shlex
import sys
import tomllib
from collections.abc import Iterable, Iterator
from enum import Enum
from functools import cache
from importlib import import_module
from itertools import dropwhile, groupby, pairwise
from pathlib import Path
from types import ModuleType
from typing import Any, NamedTuple, get_args

import pytest
from markdown_it import MarkdownIt

import offbeat as ob
from offbeat._base.log import LAUNCH, SERVER, TREE, WORKER
from offbeat.cli import COMMANDS
from offbeat.cli.flags import parse
from offbeat.core.loops import Request
from offbeat.host import reception
from offbeat.launcher import guest, supervisor
from offbeat.peers.protocol.peer import PeerState
from offbeat.replica import checkpoints as manager
from offbeat.replica.data import leased_pass
from offbeat.runtime import net as io
from offbeat.runtime import protocol, rendezvous, shutdown
from offbeat.runtime.protocol.accounts.requests import AnyRequest
from offbeat.runtime.protocol.hosting import checkpoint_transport as transport
from offbeat.runtime.protocol.hosting.sessions import DUE, State
from offbeat.runtime.protocol.wire.frames import KINDS
from offbeat.runtime.worker import dialing, driver, host_link
from offbeat.shared_steps.host import roles
from tests import ROOT

DOCS = ROOT / "docs"
PAGES = sorted([*DOCS.rglob("*.md"), *ROOT.glob("*.md")])
UNCHECKED_PAGES = {"CONTRIBUTING.md"}
"""Pages whose blocks are not checked: they are pieces of files."""
OTHER_COMMANDS = {
    *[
        "python",
        "python3",
        "pip",
        "export",
        "srun",
        "sbatch",
        "mpirun",
        "torchrun",
        "make",
        ".",
        "wait",
        "kill",
        "grep",
        "[",
        "sleep",
        "ssh",
        "curl",
        "hf",
    ]
}
"""Commands of other programs, which are not checked."""
KEYWORDS = {"if", "then", "until", "while", "do", "done"}


@pytest.fixture(autouse=True)
def _restore_log_levels() -> Iterator[None]:
    """Restores the log levels that a page changes."""
    loggers = (TREE, SERVER, WORKER, LAUNCH)
    before = [logger.level for logger in loggers]
    yield
    for logger, level in zip(loggers, before, strict=True):
        logger.setLevel(level)


@pytest.fixture(autouse=True)
def _forget_modules(tmp_path: Path) -> Iterator[None]:
    """Removes the modules that a page has written and imported."""
    before = {*sys.modules}
    yield
    for name in {*sys.modules} - before:
        if getattr(sys.modules[name], "__file__", None) and str(tmp_path) in str(sys.modules[name].__file__):
            del sys.modules[name]


class Block(NamedTuple):
    """A block of code on a page."""

    language: str
    title: str
    code: str
    line: int


def blocks(path: Path) -> Iterator[Block]:
    """The code blocks of a page, with hidden ones and without those that are marked as not run."""
    skip = False
    for token in MarkdownIt().parse(path.read_text("utf-8")):
        line = (token.map or [0])[0] + 1
        if token.type == "html_block":
            if found := re.match(r"<!-- hidden\n(.*?)-->", token.content, re.S):
                yield Block("python", "", found[1], line)
            skip = skip or token.content.startswith("<!-- not run: ")
        elif token.type == "fence":
            language, _, rest = token.info.partition(" ")
            title = re.search(r'title="([^"]+)"', rest)
            if not skip:
                yield Block(language, title[1] if title else "", token.content, line)
            skip = False
        elif token.type == "code_block" and path.name not in UNCHECKED_PAGES:
            raise AssertionError(f"{path}:{line}: an indented block is never run: fence it and name its language")


def tutorial_script(**defaults: float) -> str:
    """The script of the tutorial and of "Two PCs", with other ``defaults`` for some of its flags."""
    (script,) = (block.code for block in blocks(DOCS / "tutorial.md") if block.title == "train.py")
    assert all(f'"--{name}"' in script for name in defaults)
    return script.replace("\nargs = ", f"\nparser.set_defaults(**{defaults})\nargs = ")


def names(pages: list[Path]) -> list[str]:
    return [str(path.relative_to(ROOT)) for path in pages]


@pytest.mark.filterwarnings("ignore:.*treespec", "ignore:The .* does not have many workers")  # Lightning's
@pytest.mark.parametrize("page", names(PAGES))
def test_python_on_a_page_runs(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if Path(page).name in UNCHECKED_PAGES:
        pytest.skip("its blocks are no programs")
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.setattr(sys, "argv", [page])
    shared: dict[str, Any] = {"__name__": "__main__"}
    replicas: list[ob.Replica] = []
    init = ob.Replica.__init__

    def recorded_init(self: ob.Replica, *args: Any, **kwargs: Any) -> None:
        init(self, *args, **kwargs)
        replicas.append(self)

    monkeypatch.setattr(ob.Replica, "__init__", recorded_init)
    try:
        for block in blocks(ROOT / page):
            if block.language == "diff":  # it runs as it is after the change
                kept = "".join(line[1:] for line in block.code.splitlines(keepends=True) if line[0] != "-")
                block = block._replace(language="python", code=kept)
            if block.language == "python" and not reads_a_run(block.code):
                if block.title:
                    Path(block.title).write_text(block.code, encoding="utf-8")
                exec(compile("\n" * block.line + block.code, page, "exec"), shared)
    finally:
        for replica in replicas:
            replica.leave()


def reads_a_run(code: str) -> bool:
    """Whether a block needs the folder of a run that a command of the page would have made."""
    return '"runs/' in code


def commands(code: str) -> Iterator[list[str]]:
    """The commands of a shell block, as words."""
    for line in code.replace("\\\n", " ").splitlines():
        lexer = shlex.shlex(re.sub(r"\$\([^)]*\)", "VALUE", line), posix=True, punctuation_chars=True)
        lexer.whitespace_split = True
        for end, words in groupby(lexer, lambda word: bool(re.fullmatch(r"[;&|()]+", word))):
            command = list(dropwhile(lambda word: word in KEYWORDS or re.fullmatch(r"\w+=.*", word), words))
            if command and not end:
                yield command


@pytest.mark.parametrize("page", names(PAGES))
def test_commands_on_a_page_are_valid(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Commands of offbeat are parsed, so that unknown flags are refused, but not run."""
    if Path(page).name in UNCHECKED_PAGES:
        pytest.skip("its blocks are no commands")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    text = (ROOT / page).read_text("utf-8")
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text("utf-8"), re.M)
    for block in blocks(ROOT / page):
        if block.title.endswith(".py"):  # a later command may import it
            Path(block.title).write_text(block.code, encoding="utf-8")
        if block.language != "bash":
            assert block.language in ("python", "text", "toml", "yaml", "json", "diff", "sbatch"), (
                f"{page}:{block.line}: {block.language!r}"
            )
            continue
        for words in commands(block.code):
            where = f"{page}:{block.line}: {shlex.join(words)}"
            name = words[0].rpartition("/")[2]
            if name == "offbeat":
                if words[1] in ("--version", "--help"):
                    continue
                assert words[1] in COMMANDS, where
                parse(COMMANDS[words[1]].load(), words[1], [w for w in words[2:] if w != "..."])
            else:
                assert name in OTHER_COMMANDS, f"{where}: an unknown command; if it is right, add it to OTHER_COMMANDS"
                assert name != "make" or words[1] in targets, where
            for script in (w for w in words if w.endswith(".py") and w != "train.py" and " " not in w):
                assert (ROOT / script).is_file() or f'title="{script}"' in text, f"{where}: no {script}"


def rows(page: str) -> Iterator[tuple[str, str]]:
    """Each message that the tables of a page quote, and its line."""
    for line in (DOCS / page).read_text("utf-8").splitlines():
        if found := re.match(r"\| `([^`]+)` \|", line):
            yield found[1], line


def test_messages_in_troubleshooting_exist() -> None:
    """Each part of a message between dots occurs in the source."""
    source = re.sub(r'"\s*\n\s*f?"', "", "\n".join(path.read_text("utf-8") for path in (ROOT / "src").rglob("*.py")))
    found = list(rows("troubleshooting.md"))
    assert len(found) > 20
    for message, line in found:
        for piece in message.split("..."):
            assert piece.strip() in source, f"the source does not have {piece.strip()!r}: {line}"


def links(page: Path) -> Iterator[tuple[Path, str]]:
    """The file and the anchor of each link and picture of a page, without those to other sites."""
    for token in MarkdownIt().enable("table").parse(page.read_text("utf-8")):
        for child in token.children or ():
            target = str(child.attrs.get("href") or child.attrs.get("src") or "")
            if target and ":" not in target:
                file, _, anchor = target.partition("#")
                yield (page.parent / file if file else page).resolve(), anchor


@cache
def anchors(page: Path) -> set[str]:
    """The anchors that a git host gives to the headings of a page."""
    tokens = MarkdownIt().parse(page.read_text("utf-8"))
    headings = (text.content for mark, text in pairwise(tokens) if mark.type == "heading_open")
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}


def test_links_lead_to_files_and_headings_that_exist() -> None:
    """Links work on a git host too, so none may lead to a page that only the built site has."""
    dead = [
        f"{page.relative_to(ROOT)} -> {file.name}#{anchor}"
        for page in PAGES
        for file, anchor in links(page)
        if not file.exists() or (anchor and anchor not in anchors(file))
    ]
    assert dead == []


def test_links_from_the_table_of_the_readme_reach_every_page() -> None:
    readme = (ROOT / "README.md").resolve()
    listed = re.findall(r"\]\((.+?\.md)\)", readme.read_text("utf-8").partition("\n## Manual\n")[2])
    reached, pending = {readme}, {(ROOT / name).resolve() for name in listed}
    while pending:
        reached |= pending
        pending = {file for page in pending for file, _ in links(page) if file.suffix == ".md"} - reached
    assert names([page for page in PAGES if page.resolve() not in reached]) == []


def test_links_and_anchors_of_a_page_are_found(tmp_path: Path) -> None:
    page = tmp_path.resolve() / "page.md"
    page.write_text("# What `it` is, now\n\n[a\nb](a.md#b) ![c](c.png) [d](#d) [e](https://example.org) `[f](f.md)`\n")
    assert list(links(page)) == [(page.with_name("a.md"), "b"), (page.with_name("c.png"), ""), (page, "d")]
    assert anchors(page) == {"what-it-is-now"}


def test_blocks_and_commands_of_a_page_are_found(tmp_path: Path) -> None:
    path = tmp_path / "page.md"
    path.write_text(
        '<!-- hidden\nx = 1\n-->\n\n```python title="a.py"\ny = x\n```\n\n<!-- not run: no -->\n```bash\nnonsense\n```\n\n```bash\nA=1 offbeat methods && make test # c\n```\n'
    )
    assert list(blocks(path)) == [
        Block("python", "", "x = 1\n", 1),
        Block("python", "a.py", "y = x\n", 5),
        Block("bash", "", "A=1 offbeat methods && make test # c\n", 14),
    ]
    assert list(commands("A=1 offbeat methods && make test # c\n")) == [["offbeat", "methods"], ["make", "test"]]
    path.write_text("text\n\n    indented\n")
    with pytest.raises(AssertionError, match="an indented block"):
        list(blocks(path))


# the protocol


def table(page: str, heading: str, *columns: str) -> dict[str, tuple[str, ...]]:
    """The rows of all tables below a heading: the quoted name in the first cell, and the cells of ``columns``."""
    text = (DOCS / page).read_text("utf-8")
    section = re.search(rf"^(#+) {heading}\n(.*?)(?=^#{{1,2}} |\Z)", text, re.M | re.S)
    assert section, f"{page} has no section {heading!r}"
    found, head = {}, list[str]()
    for line in section[2].splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if not line.startswith("|"):
            head = []
        elif not head:
            head = cells
        elif name := re.fullmatch(r"`(\w+)`", cells[0]):
            assert name[1] not in found, f"{page} has {name[1]} twice"
            found[name[1]] = tuple(cells[head.index(column)] for column in columns)
    return found


def quoted(cell: str) -> set[str]:
    return set(re.findall(r"`(\w+)`", cell))


def test_the_protocol_page_has_every_frame() -> None:
    frames = {kind.__name__: inspect.getdoc(kind) or "" for kind in KINDS}
    rows = table("protocol.md", "Frames", "payload", "answer")
    assert list(rows) == list(frames), "the frames of the table are not those of the code, in the order of their tags"
    for name, (payload, answer) in rows.items():
        assert bool(payload) == ("Payload:" in frames[name]), f"{name} has a payload in only one of table and docstring"
        assert quoted(answer) <= set(frames), f"the table has an unknown answer to {name}"


def test_the_protocol_page_has_every_request() -> None:
    answers = {kind.__name__: get_args(kind.__orig_bases__[0])[0].__name__ for kind in get_args(AnyRequest)}
    rows = table("protocol.md", "Requests", "answer")
    assert {name: quoted(answer) for name, (answer,) in rows.items()} == {k: {v} for k, v in answers.items()}


def test_the_protocol_page_has_every_state() -> None:
    rows = table("protocol.md", "States of a worker at its host", "in the log", "may send")
    assert {name: text for name, (text, _) in rows.items()} == {state.name: state.value for state in State}
    due = {state.name: {kind.__name__ for kind in kinds} for state, kinds in DUE.items()}
    assert {name: quoted(frames) for name, (_, frames) in rows.items()} == due
    peers = table("protocol.md", "States of a peer", "meaning")
    assert peers == {state.name: (state.value,) for state in PeerState}


def test_names_and_numbers_on_the_protocol_page_are_those_of_the_code() -> None:
    modules = {
        "manager": manager,
        "transport": transport,
        "driver": driver,
        "dialing": dialing,
        "leased_pass": leased_pass,
        "host_link": host_link,
        "rendezvous": rendezvous,
        "shutdown": shutdown,
        "guest": guest,
        "reception": reception,
        "supervisor": supervisor,
    }
    packages = [import_module(f"offbeat.{name}") for name in ("parameter_server", "storage", "tensors", "peers")]
    for package in (*packages, protocol, io):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            modules[module.name.rpartition(".")[2]] = import_module(module.name)
    modules["roles"] = roles
    classes = {
        name: value for module in modules.values() for name, value in vars(module).items() if inspect.isclass(value)
    }
    owners: dict[str, ModuleType | type] = modules | classes
    states = {state.name for kind in classes.values() if issubclass(kind, Enum) for state in kind}
    page = (DOCS / "protocol.md").read_text("utf-8")
    assert set(re.findall(r"`([A-Z]\w+)`", page)) <= {*classes, *states}
    units = {"": 1, "s": 1, "KiB": 1 << 10, "MiB": 1 << 20, "GiB": 1 << 30}
    limits = re.findall(r"`(\w+)\.(\w+)` = ([\d.,]*\d)(?: (s|[KMG]iB)\b)?", page)
    assert len(limits) > 10
    for owner, name, number, unit in limits:
        assert getattr(owners[owner], name) == float(number.replace(",", "")) * units[unit], f"{owner}.{name}"


def variables(paths: Iterable[Path]) -> set[str]:
    """The environment variables of offbeat that these files name."""
    return {name for path in paths for name in re.findall(r"\bOFFBEAT_[A-Z_]+", path.read_text("utf-8"))}


def test_the_page_of_variables_has_those_of_the_source() -> None:
    """Those of the table are for users. The text below it names those that only launchers set."""
    page = DOCS / "guide" / "environment.md"
    assert variables([page]) == variables((ROOT / "src").rglob("*.py"))
    defaults = table("guide/environment.md", "Variables", "default")
    pages = {*PAGES} - {page, ROOT / "CHANGELOG.md"}  # that names the removed ones too
    assert variables(pages) - {"OFFBEAT_DEVICE"} <= {*defaults}  # only tests read that one
    assert defaults["OFFBEAT_PATIENCE"] == (f"{rendezvous.Rendezvous().patience:g}",)
    assert defaults["OFFBEAT_GRACE"] == (f"{shutdown.GRACE:g}",)


def test_the_architecture_page_has_every_request_of_a_loop() -> None:
    assert set(table("design.md", "Requests of a loop")) == {request.__name__ for request in get_args(Request)}


# decisions


def test_the_list_of_decisions_has_all_files() -> None:
    folder, listed = DOCS / "decisions", list[str]()
    for path in {*folder.glob("*.md")} - {folder / "README.md"}:
        text = path.read_text("utf-8")
        head = re.match(r"# (.+)\n\n## ", text)
        assert head, f"{path.name} does not begin with a title and a heading"
        assert re.findall("^## (.+)", text, re.M) == ["Context", "Decision", "Consequences"], path.name
        listed.append(f"- [{head[1]}]({path.name})")
    assert sorted(re.findall("^- .*", (folder / "README.md").read_text("utf-8"), re.M)) == sorted(listed)


def test_the_decision_on_dependencies_has_every_package() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = {"core": project["dependencies"], **project["optional-dependencies"]}
    wanted = {re.split(r"[\[<>=]", package)[0] for packages in extras.values() for package in packages}
    text = (DOCS / "decisions" / "dependencies.md").read_text("utf-8")
    rows = [line.split("|")[1:3] for line in text.splitlines() if line.startswith("| ")][1:]
    assert {name for _, packages in rows for name in re.findall("`(.+?)`", packages)} == wanted - {"offbeat"}
    assert {extra.strip() for extras, _ in rows for extra in extras.split(",")} == {*extras} - {"all"}
