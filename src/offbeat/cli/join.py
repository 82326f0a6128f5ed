"""The command ``offbeat join``, which adds this machine's workers to a run that another machine hosts."""

import getpass
import math
import os
import sys
import textwrap
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, ClassVar, Self

from cyclopts import Parameter

from .._base import seeds
from .._base.log import INVITATION, STAMPED, Lines, lines_to
from ..core.values import require, require_count
from ..errors import LinkLost
from ..runtime.shutdown import grace
from ..watch.status import RunStatus
from .board import board
from .command import FAILED, INTERRUPTED, PARTLY, USAGE, Command, require_processes, usage_errors, writable
from .display import command_line, err, line_printer, shown, tell, unblocked_output
from .ending import show_model, show_outcome, show_own_files
from .invitation import ADVICE, Invitation
from .machine import default_workers, introduce, worker_variables
from .program import script_variables, worker_command

VARIABLE = "OFFBEAT_INVITATION"
PATIENCE = 3600.0
"""Seconds for which a guest without a terminal waits for its host. Nobody may be there to end it."""


@dataclass(frozen=True)
class JoinCommand(Command):
    """Join a run on another machine: offbeat join [OPTIONS] SCRIPT [ARGUMENTS], or -m MODULE."""

    DETAILS: ClassVar = (
        "The command asks for the invitation that `offbeat launch --invite` or `offbeat server --invite` has printed. "
        f"Without a terminal, give it in {VARIABLE}."
    )

    workers: Annotated[int, Parameter(show_default="one per GPU, or 1")] = 1
    """Number of workers on this machine. GPUs are assigned to them round-robin."""
    gpus: Annotated[float, Parameter(show_default="one, shared if there are more workers")] = 0.0
    """GPUs per worker, which then sees only its own. Use a fraction to let workers share a GPU."""
    trainer: bool = False
    """Run an unchanged program that uses a Hugging Face Trainer. It may also be an installed command, as in
    --trainer trl sft --config sft.yaml."""
    name: Annotated[str | None, Parameter(metavar="NAME", show_default="its host name")] = None
    """The name of this machine in the run."""
    may_differ: Annotated[str, Parameter(metavar="NAME,NAME")] = ""
    """What may differ from the first machine's, as a refusal names it: flags of the script without their dashes, as in
    batch,data-dir, settings in its files, files such as losses.py, and optimizer, length or PYTHONHASHSEED."""
    model: bool = True
    """Download the trained model at the end of the run."""
    copy: bool = True
    """Keep a recent copy of the run in --out, from which this machine can continue it if the host is lost."""
    use_all: bool = False
    """With whole steps (local SGD): train even if this machine is expected to slow the run down, instead of standing by
    idle. It has no effect on shared steps, where a slow machine gets only the micro-batches that save time."""
    patience: Annotated[
        float | None, Parameter(metavar="SECONDS", show_default="no limit at a terminal, else 3600")
    ] = None
    """How long to wait for a host that has stopped or cannot be reached."""
    restarts: int = 10
    """Maximum restarts per hour for each worker."""
    show_worker: Annotated[str, Parameter(metavar="WORKER")] = "0"
    """Whose output to print: a worker's number on this machine, "all" or "none"."""
    out: Annotated[Path | None, Parameter(metavar="FOLDER", show_default="runs/join, runs/join-2, ...")] = None
    """The folder for the logs, the copy of the run and the model. It must not contain another run."""
    script: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        with usage_errors():
            require_count(self, "workers")
            require_processes("--workers", self.workers)
            require(self, "gpus", 0 <= self.gpus < math.inf, "must be 0 or more")
            require_count(self, "restarts", least=0)
            require(self, "patience", self.patience is None or self.patience > 0, "must be above 0 seconds")
            one = self.show_worker.isdecimal() and int(self.show_worker) < self.workers
            require(
                self,
                "show_worker",
                one or self.show_worker in ("all", "none"),
                'must be a worker\'s number, "all" or "none"',
            )

    @classmethod
    def defaults(cls, argv: Sequence[str]) -> Self:
        _refuse_invitation_in(argv)
        return cls(workers=default_workers())

    def _read_invitation(self) -> Invitation:
        """The invitation from the environment or a prompt. The workers do not inherit it."""
        stored = os.environ.pop(VARIABLE, "")
        if not (stored or sys.stdin.isatty()):
            raise ValueError(f"no invitation: run this command at a terminal, which asks for it, or set {VARIABLE}")
        try:
            return Invitation.read(stored or getpass.getpass("Paste the invitation (it is hidden): "))
        except EOFError:
            raise KeyboardInterrupt from None

    def _takeover(self, folder: Path) -> str:
        """The command that continues the run from the copy in ``folder``. That has the run's flags."""
        flags: dict[str, object] = {"--out": folder.as_posix(), "--name": self.name}
        flags["--workers"] = None if self.workers == default_workers() else self.workers
        flags["--gpus"] = f"{self.gpus:g}" if self.gpus else None
        words = [str(word) for flag in flags.items() if flag[1] for word in flag]
        if self.trainer:
            words.append("--trainer")
        script = [Path(self.script[0]).as_posix(), *self.script[1:]]
        return command_line(["launch", "--invite", "--resume", *words, *script], script)

    @lines_to(Lines(STAMPED))
    def run(self, argv: Sequence[str]) -> int:
        from ..launcher import copies
        from ..launcher.folder import claim
        from ..launcher.guest import GuestLauncher, HostFinder
        from ..launcher.local_run import LocalRun
        from ..launcher.supervisor import RunOutcome

        with usage_errors():
            if not self.script:
                raise ValueError("no script: give the one that the host trains, as in offbeat join train.py")
            _refuse_invitation_in(self.script)
            own = [flag.strip().lstrip("-") for flag in self.may_differ.split(",")]
            command, variables = worker_command(self.script, self.trainer), {"OFFBEAT_PATIENCE": "inf"}
            variables["OFFBEAT_MAY_DIFFER"] = ",".join(own)
            variables |= {"OFFBEAT_USE_ALL": "1"} if self.use_all else {}
            request, seconds = introduce(self.name, self.workers, self.script, own), grace()
            each_worker, invitation = worker_variables(self.workers, self.gpus), self._read_invitation()
            same, cure = partial(copies.is_copy_of, invitation.token), "name another folder with --out"
            folder, lock = claim(self.out, Path("runs/join"), "join", writable, same=same, cure=cure)
        patience = self.patience or (math.inf if err.file.isatty() else PATIENCE)
        with lock:
            with usage_errors():
                try:
                    finder = HostFinder(invitation.addresses, invitation.token)
                    guest = GuestLauncher(finder, request, folder, patience, self.model)
                except LinkLost as lost:
                    err.print(
                        f"offbeat: the host cannot be reached:\n{shown(textwrap.indent(str(lost), '  '))}\n{ADVICE}"
                    )
                    return FAILED
                copies.mark(folder, invitation.token)
            seeds.store_seed(folder, guest.hash_seed)  # for a takeover
            variables[seeds.HASH_VARIABLE] = request.hash_seed or guest.hash_seed
            if self.trainer:
                seeds.store_start_seed(folder, guest.start_seed)
                variables[seeds.START_VARIABLE] = str(guest.start_seed)
            if self.copy:
                each_worker[0]["OFFBEAT_COPY_TO"] = str(folder.resolve())
                guest.on_loss = lambda: tell(
                    "if the host is gone for good, press Ctrl-C, and continue the run on this machine:\n  "
                    + self._takeover(folder)
                )
            tell(f"this machine is {guest.name} in the run at {guest.address}")
            with unblocked_output(), board(self.show_worker, guest.first) as show_status:
                end = LocalRun(
                    folder,
                    (),
                    command,
                    self.workers,
                    restarts=self.restarts,
                    environment=script_variables(variables, self.trainer),
                    grace=seconds,
                    on_status=show_status,
                    on_line=line_printer(self.show_worker, guest.first),
                    on_bars=show_status.show_bars,
                    terminal=show_status.terminal,
                    each_worker=each_worker,
                    invited=lambda: invitation.token,
                    guest=guest,
                    first_worker=guest.first,
                    is_trainer=self.trainer,
                ).run()
        if end.why:
            err.print(f"offbeat: {shown(end.why)}\nlogs are in {shown(folder / 'logs')}")
        if end.is_refused:
            return USAGE
        if guest.result is None:
            if end.ending is RunOutcome.STOPPED:
                err.print("offbeat: this machine has left the run; run the same command to join again")
            elif all(worker.refusal for worker in end.workers):
                return USAGE
            if summary := copies.summary(folder):
                err.print(
                    f"offbeat: {shown(summary)}. If the host is gone for good, continue from that:\n  "
                    + shown(self._takeover(folder))
                )
            return INTERRUPTED if end.ending is RunOutcome.STOPPED else FAILED
        copies.discard(folder)
        last = RunStatus(guest.status)
        show_outcome(last)
        if self.model:
            show_model(folder)
        show_own_files(last, self.script, has_main_worker=guest.first == 0)
        if guest.result.verdict:
            err.print(f"offbeat: the run has failed, or is incomplete: {shown(guest.result.verdict)}")
            return FAILED
        return PARTLY if end.failed else 0


def _refuse_invitation_in(words: Sequence[str]) -> None:
    if any(map(INVITATION.search, words)):
        raise ValueError(
            "the command has the invitation, and all users of this machine can read a command. Leave it out, and paste it "
            f"at the prompt, or set {VARIABLE}"
        )
