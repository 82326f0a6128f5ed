"""The commands ``offbeat methods`` and ``offbeat tasks``, which list what the library has."""

import inspect
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from cyclopts import Parameter
from rich.markup import escape

from ..core.gossip import GossipMethod
from ..core.method import Method, ServerMethod
from ..core.periodic import PeriodicMethod
from ..core.values import require, unknown
from ..methods import all_methods, find
from ..reproduce.study import PAPERS
from ..tasks import Where, catalogue, data
from ..tasks.download import SOURCES, DownloadFailed, download
from .command import FAILED, Command, Positional, UsageError, usage_errors
from .display import err, out, shown, table, transfer_progress
from .flags import described


@dataclass(frozen=True)
class Methods(Command):
    """List all methods, or describe one in full."""

    name: Annotated[Positional[str | None], Parameter(name="METHOD")] = None
    """The method to describe."""

    def run(self, argv: Sequence[str]) -> int:
        if self.name is not None:
            with usage_errors():
                cls = find(self.name)
            out.print(f"[bold]{cls.name}[/]  {cls.__name__}, {kind(cls)}\n")
            out.print(escape(inspect.getdoc(cls) or "") + "\n", soft_wrap=True)
            out.print(table(["field", "default", ""], [[n, d, h] for n, d, h in described(cls)], right=()))
            return 0
        lines = {
            cls.name: [cls.name, cls.__name__, kind(cls), " ".join((cls.__doc__ or "").split("\n\n")[0].split())]
            for cls in all_methods()
        }
        of_papers = [[name, paper.title, *lines.pop(name)[1:]] for paper in PAPERS.values() for name in paper.methods]
        out.print("[bold]The five papers[/] (offbeat reproduce papers shows them at work)")
        out.print(table(["method", "paper", "class", "kind", ""], of_papers, right=()))
        out.print("\n[bold]Other methods[/]")
        out.print(table(["method", "class", "kind", ""], list(lines.values()), right=()))
        return 0


@dataclass(frozen=True)
class Tasks(Command):
    """List the built-in tasks and whether their data was found, or download a data set."""

    download: Annotated[tuple[str, ...], Parameter(metavar="NAME...")] = ()
    """Fetch these data sets into $OFFBEAT_DATA, or else your cache folder: mnist, cifar10, cifar100, tinyshakespeare."""
    mirror: Annotated[str | None, Parameter(metavar="URL", show_default="a public address")] = None
    """Download from this folder of a web server, which has the publisher's files."""

    def __post_init__(self) -> None:
        require(self, "mirror", self.mirror is None or bool(self.download), "needs --download NAME: add it")

    def run(self, argv: Sequence[str]) -> int:
        if self.download:
            return self._download()
        if "--download" in argv:
            raise UsageError(f"--download needs the name of a data set: {', '.join(SOURCES)}")
        with usage_errors():
            lines = [[item.name, item.summary, _state_of(item.where)] for item in catalogue()]
        out.print(table(["task", "", "data"], lines, right=()))
        return 0

    def _download(self) -> int:
        with usage_errors():
            folder = data.folder()
            for source in list(map(_source_of, self.download)):
                try:
                    download(source, folder, self.mirror, lambda line: err.print(shown(line)), transfer_progress)
                except DownloadFailed as error:
                    err.print(f"offbeat: {shown(error)}")
                    return FAILED
                if odd := [file.path for file in source.read(folder).values() if file.note != "official"]:
                    cure = "move them away, and download again"
                    raise UsageError(f"these files are not the published {source.title}: {', '.join(odd)}; {cure}")
                out.print(shown(_state_of(source.where(folder))), soft_wrap=True)
        return 0


def kind(cls: type[Method]) -> str:
    kinds = (ServerMethod, GossipMethod, PeriodicMethod)
    return next((k.__name__.removesuffix("Method").lower() for k in kinds if issubclass(cls, k)), "")


def _source_of(name: str) -> data.Source:
    """The data set with this name, or that of the task with this name."""
    letters = "".join(filter(str.isalnum, name.lower()))
    places = {item.name: item.where for item in catalogue()}
    if letters not in places:
        raise ValueError(unknown("data set", name, SOURCES))
    where = places[letters]
    if where is None:
        raise ValueError(f"the task {name} needs no files; these sets can be downloaded: {', '.join(SOURCES)}")
    if not where.download:
        raise ValueError(f"{where.title} has no download: get it ({where.publisher}), and put it in {where.folders[0]}")
    return SOURCES[where.download]


def _state_of(where: Where | None) -> str:
    if where is None:
        return "needs no files"
    if where.present:
        return f"{where.title}: found in {next(iter(where.found.values())).parent}"
    if where.download:
        return f"{where.title}: missing; run offbeat tasks --download {where.download}"
    return f"{where.title}: {len(where.missing)} files missing; put them in {where.folders[0]}"
