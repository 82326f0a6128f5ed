"""The command ``offbeat launch``, which starts and supervises the server and the workers of a run on this machine."""

import os
import sys
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

import msgspec
from cyclopts import Parameter

from .._base import seeds
from .._base.log import LAUNCH, STAMPED, Lines, lines_to
from .._base.switches import Wish
from ..core.descent import Rule
from ..core.values import brief, refuse, require
from ..experiment import warmed
from ..launcher import head_start
from ..names import load, method_of, read
from ..run_folder.archive import SNAPSHOTS
from ..run_folder.model_file import MODEL, unite_files
from ..runtime.rendezvous import refuse_on_windows
from ..runtime.shutdown import grace
from ..simulator.cluster import Fault, Straggler
from ..simulator.speed import Speed
from ..storage import snapshot
from ..trace import file_in
from ..watch.follow import kept_up
from ..watch.status import RunStatus
from ..watch.watcher import prepare_watcher
from .board import board
from .command import (
    FAILED,
    INTERRUPTED,
    PARTLY,
    USAGE,
    Command,
    require_counts,
    require_processes,
    usage_errors,
    writable,
)
from .display import command_line, err, line_printer, shown, stored_command, unblocked_output
from .ending import (
    read_trace,
    show_evaluation,
    show_failures,
    show_model,
    show_outcome,
    show_own_files,
    show_verdict,
    unfinished_work,
    write_results,
)
from .flags import (
    Adapt,
    Gain,
    ModuleNames,
    TaskName,
    Trackers,
    given_flags,
    refuse_beside_script,
    task_class,
    typed,
    typed_variables,
    value_of,
    words_after,
)
from .invitation import Invitation
from .machine import CrowdedGpu, default_workers, gpu_variables, introduce, worker_variables
from .program import checked, import_variables, mentions_offbeat, script_variables, worker_command


@dataclass(frozen=True)
class LaunchCommand(Command):
    """Train with several workers: offbeat launch [OPTIONS] SCRIPT [ARGUMENTS], or -m MODULE, or --task TASK."""

    DETAILS: ClassVar = (
        "The workers divide each step's micro-batches, and the main worker (rank 0) runs the optimizer. These shared "
        "steps are data parallel: synchronous where that is fast, and at most one step stale where waiting costs. With "
        "--share-steps never, and in a loop without share_steps(), each worker takes whole steps of its own (local "
        "SGD).\n\n"
        "Try offbeat launch --workers 2 train.py. Add --invite to let other machines join, and --trainer for an "
        "unchanged program with a Hugging Face Trainer.\n\n"
        "The last two groups of flags are only for --method and --task. Name one before --help to see its own."
    )
    GROUPS: ClassVar = {
        "invitation": "invite port advertise name",
        "saving and recovery": "resume data_may_differ snapshot_every restarts timeout",
        "monitoring": "show_worker page track",
        "cluster": "on shards ranks transport relay memory_limit",
        "training": "method adapt gain gradients warmup seed imports",
        "built-in task": "task evaluations speed faults",
    }

    settings: Annotated[Any, Parameter(name="method")]
    """Only with --method, or for a task. Without a name, these are the settings of dana-zero."""
    data: Annotated[Any, Parameter(name="task")]
    """Only for a built-in task. Without a name, these are the settings of digits."""
    method: Annotated[str | None, Parameter(metavar="NAME", show_default="the automatic mode")] = None
    """The training method: a name from `offbeat methods`, or an expression such as "SlowMo(SGP(), period=8)". Without
    this flag, a script that names a method keeps it, and a task uses dana-zero."""
    task: TaskName = "digits"
    on: Literal["here", "ray"] = "here"
    """Where to run the script: on this machine, or on the Ray cluster that it belongs to. With Ray, every node needs
    access to the --out folder."""
    workers: Annotated[int, Parameter(show_default="2; with --invite, one per GPU, or 1")] = 2
    """Number of workers to start."""
    trainer: bool = False
    """Run an unchanged program that uses a Hugging Face Trainer. It may also be an installed command, as in
    --trainer trl sft --config sft.yaml."""
    share_steps: Wish = "auto"
    """Whether the workers divide the micro-batches of each step (data parallelism), or take whole steps of their own
    (local SGD), which gives another model. With auto, they share unless you name a method, or your own loop does not
    call share_steps(). A resumed run keeps its way."""
    ahead: Annotated[
        Wish | None,
        Parameter(show_default="auto; never with --share-steps always or --exact"),
    ] = None
    """Whether the other workers begin the next shared step at predicted weights, instead of waiting. Their gradients are
    then one step stale, which is faster with many PCs or slow links and changes the model a little. With auto, they do
    so while it clearly pays and their gradients stay close to the true ones."""
    exact: bool = False
    """Train the model of the script alone, up to rounding and random numbers: share every step, synchronously and without
    quantization. A script whose steps cannot be shared is refused."""
    local_data: bool = False
    """Do not send micro-batches to other workers. Each then loads its own, and needs the same data. A run keeps this
    setting when it is resumed."""
    data_may_differ: bool = False
    """With --resume: continue although this machine prepares other training data than the run has had."""
    invite: bool = False
    """Let other machines join the run: print an invitation for `offbeat join`, and give each local worker its own GPU.
    Connections are encrypted. The invitation stays valid when the run is resumed."""
    port: Annotated[int, Parameter(show_default="the first free port from 7460")] = 0
    """With --invite: the port that other machines connect to."""
    advertise: Annotated[str | None, Parameter(metavar="ADDRESS", show_default="this machine's")] = None
    """With --invite: the address or host name that other machines connect to, such as your router's. Separate several
    with commas."""
    name: Annotated[str | None, Parameter(metavar="NAME", show_default="its host name")] = None
    """With --invite: the name of this machine in the run."""
    gpus: Annotated[float, Parameter(show_default="the script chooses; none with --on ray")] = 0.0
    """GPUs per worker, which then sees only its own. Use a fraction to let workers share a GPU."""
    gradients: Annotated[int | None, Parameter(show_default="until the script's loop ends; 4000 for a task")] = None
    """Length of the run: the total number of minibatch gradients of all workers."""
    warmup: float = 0.0
    """Fraction of the run, from 0 to 1, over which the learning rate warms up. With a script, this requires --method
    and --gradients."""
    adapt: Adapt = False
    gain: Gain = 1.0
    seed: int = 0
    """Random seed for a task's initial weights and the order of the data; 0 leaves a script's order to its own seed."""
    speed: Speed | None = None
    """Minimum seconds per gradient, such as "Fixed(0.02)". Workers sleep for the rest, to imitate a cluster."""
    faults: tuple[Fault, ...] = ()
    """Slow some workers down, each given as "Straggler(worker, factor)"."""
    transport: Literal["auto", "shared", "tcp"] = "auto"
    """How processes connect. On one Linux machine, auto and shared use Unix sockets."""
    relay: bool = False
    """Send all traffic between workers through the host, so that workers need no open port."""
    shards: int = 1
    """Number of server processes. Each holds a part of the model."""
    ranks: int = 1
    """Number of processes (ranks) per worker of a script. They are started with torchrun."""
    restarts: int = 10
    """Maximum restarts per hour for each process. If a worker fails more often, the run continues without it. A run
    with shared steps cannot do without worker 0: it stops, and --resume continues it."""
    timeout: Annotated[float, Parameter(metavar="SECONDS")] = 30.0
    """Consider a process dead if it has not responded for this long."""
    snapshot_every: Annotated[float | None, Parameter(metavar="SECONDS", show_default="30, or longer")] = None
    """Time between snapshots, and between checkpoints of shared steps. By default, it grows to ten minutes as the run
    ages, and further if writing them takes more than 5 % of the time."""
    memory_limit: Annotated[float | None, Parameter(metavar="GB", show_default="the machine's or container's")] = None
    """Main memory that each server may use. A run that needs more is refused."""
    evaluations: int = 20
    """Number of times to evaluate the task's model, evenly spaced over the run."""
    page: Annotated[str | None, Parameter(metavar="[HOST:]PORT")] = None
    """Serve a live page and metrics on this port (0 picks a free port). Other machines need the secret in the file
    page-token of the run's folder."""
    track: Trackers = ()
    """Log metrics to these trackers: csv, tensorboard, wandb, mlflow, or your own MODULE:CLASS."""
    show_worker: Annotated[str, Parameter(metavar="WORKER")] = "0"
    """Whose output to print: a worker's number, "all" or "none". The logs have the output of all workers."""
    resume: bool = False
    """Resume the run that is saved in --out, if there is one. All workers are restarted. The run keeps the flags that change
    its result, unless you give them again."""
    imports: ModuleNames = ()
    out: Annotated[Path | None, Parameter(metavar="FOLDER", show_default="runs/launch, runs/launch-2, ...")] = None
    """The folder for the logs, trace, snapshots, model and report. It may contain a run only with --resume."""
    script: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        require_counts(self, "workers", "shards", "ranks", "evaluations", "gradients")
        require_counts(self, "restarts", least=0)
        if self.on == "here":
            require_processes("--workers" if self.ranks == 1 else "--workers and --ranks", self.workers * self.ranks)
            require_processes("--shards", self.shards)
        require(self, "transport", not self.relay or self.transport != "shared", "--relay needs tcp or auto")
        require(self, "gpus", 0 <= self.gpus < float("inf"), "must be 0 or more")
        require(
            self, "shards", 1 in (self.shards, self.ranks), "must be 1 with --ranks, which gives each rank a server"
        )
        require(self, "warmup", 0 <= self.warmup <= 1, "must be in [0, 1]")
        require(self, "gain", 0 < self.gain < float("inf"), "must be a finite number above 0")
        require(self, "memory_limit", self.memory_limit is None or self.memory_limit > 0, "must be above 0 GB")
        for name in ("timeout",) if self.snapshot_every is None else ("timeout", "snapshot_every"):
            require(self, name, 0 < getattr(self, name) < float("inf"), "must be finite and above 0 seconds")
        one = self.show_worker.isdecimal() and int(self.show_worker) < self.workers
        require(
            self,
            "show_worker",
            one or self.show_worker in ("all", "none"),
            'must be a worker\'s number, "all" or "none"',
        )
        if self.exact:
            cure = "does not go with --exact: leave out one of the two"
            require(self, "share_steps", self.share_steps != "never", cure)
            require(self, "ahead", self.ahead in (None, "never"), cure)
            require(self, "method", self.method is None, cure)
            require(self, "gain", self.gain == 1, cure)
            require(self, "adapt", not self.adapt, cure)
        for fault in self.faults:
            if not isinstance(fault, Straggler):
                refuse(self, "faults", fault, "real processes support only Straggler; to test a crash, kill a process")

    @classmethod
    def defaults(cls, argv: Sequence[str]) -> Self:
        load(words_after(argv, "--import"))
        method, task = (
            method_of(value_of(argv, "--method", "dana-zero")),
            task_class(value_of(argv, "--task", cls.task)),
        )
        return cls(settings=method, data=task(), workers=default_workers() if "--invite" in argv else cls.workers)

    def _refuse_unused(self, argv: Sequence[str]) -> None:
        """Raise ``ValueError`` if ``argv`` has flags that would have no effect on the script."""
        refuse_beside_script(self, argv, self.method is not None, "task speed faults evaluations")
        known = self.gradients is not None or not self.warmup
        require(self, "warmup", known, "needs --gradients, the number of gradients of the whole run")

    def _refuse_beside_invitation(self) -> None:
        """Raise ``ValueError`` for flags that conflict with ``--invite``, or require it."""
        for name in ("on", "shards", "ranks") if self.invite else ("port", "advertise", "name"):
            if (value := getattr(self, name)) != getattr(type(self), name):
                cure = "is not supported with --invite: leave it out" if self.invite else "needs --invite: add it"
                raise ValueError(f"--{name} {value} {cure}")
        if self.invite and self.transport == "shared":
            raise ValueError("--transport shared cannot reach other machines: remove it, or remove --invite")

    def _refuse_beside_trainer(self) -> None:
        """Raise ``ValueError`` for what conflicts with ``--trainer``."""
        if not self.script:
            raise ValueError("--trainer: give a program, as in offbeat launch --trainer train.py")
        if self.on != "here":
            raise ValueError(f"--trainer is not supported with --on {self.on}: call distribute(trainer) in the script")
        if self.ranks != 1:
            raise ValueError(
                f"--ranks {self.ranks} is not supported with --trainer: a Trainer's worker has one process"
            )

    def _run_on_ray(self, argv: Sequence[str]) -> int:
        """Run on a Ray cluster, which starts and restarts the processes."""
        from ..launcher.folder import claim
        from .on_ray import connect, train

        with usage_errors():
            for name in (
                "shards",
                "ranks",
                "page",
                "track",
                "seed",
                "timeout",
                "transport",
                "relay",
                "show_worker",
                "memory_limit",
                "share_steps",
                "ahead",
                "exact",
                "gain",
                "adapt",
                "local_data",
                "data_may_differ",
            ):
                default = getattr(type(self), name)
                require(self, name, getattr(self, name) == default, "is not supported with --on ray")
            if not self.script:
                raise ValueError("--on ray: give a script; a task runs on this machine only")
            script = checked(self.script)
            method = (
                None if self.method is None else warmed(self.settings, self.warmup, self.gradients or 1, self.workers)
            )
            connect()
            folder, lock = claim(self.out, Path("runs") / "launch", "launch", writable, self.resume)
        last: dict[str, Any] = {}
        with lock, board() as show_status:

            def on_status(status: dict[str, Any]) -> None:
                last.update(status)
                show_status(status)

            settings = {name: getattr(self, name) for name in ("restarts", "gradients", "resume", "imports")}
            settings |= {"every": self.snapshot_every, "worker": {"num_gpus": self.gpus}}
            try:
                failed = train(script, self.workers, method, out=folder, watch=on_status, **settings)
            except RuntimeError as error:
                err.print(f"offbeat: {shown(error)}")
                return FAILED
        for worker, why in failed.items():
            err.print(f"offbeat: worker {worker} has failed and is not restarted: {shown(why)}")
        trace = read_trace(folder)
        show_outcome(RunStatus(last))
        write_results(trace, folder, stored_command(argv, self.script), model=True)
        show_model(folder)
        if show_verdict(trace):
            return FAILED
        return PARTLY if failed else 0

    @lines_to(Lines(STAMPED))
    def run(self, argv: Sequence[str]) -> int:
        with usage_errors():
            self._refuse_beside_invitation()
            require(self, "data_may_differ", self.resume or not self.data_may_differ, "needs --resume")
            for name in "on", "ranks":
                if (value := getattr(self, name)) != getattr(type(self), name):
                    refuse_on_windows(f"--{name} {value}")
            if self.script:
                self._refuse_unused(argv)
            if self.trainer:
                self._refuse_beside_trainer()
        if self.on == "ray":
            head_start.dismiss()
            return self._run_on_ray(argv)
        from ..launcher.copies import take_over
        from ..launcher.folder import check_shards, claim
        from ..launcher.local_run import LocalRun
        from ..launcher.supervisor import RunOutcome

        with usage_errors():
            server, worker, variables = self._commands(argv)
            seconds, each_worker = grace(), self._worker_variables()
            watcher = prepare_watcher(self.page, self.track)
            default = Path("runs") / "launch"
            folder, lock = claim(self.out, default, "launch", writable, self.resume)
            take_over(folder, self.data_may_differ)
            check_shards(folder, max(self.shards, self.ranks))
            if self.resume and not self.script:
                server, worker, variables = self._as_begun(folder, argv)._commands(argv)
            variables[seeds.HASH_VARIABLE] = seeds.settle_seed(folder, self.resume)
        if self.script and self.method is not None:
            variables |= typed_variables(self.method, argv, self.script)
        if self.trainer:
            variables[seeds.START_VARIABLE] = str(seeds.settle_start_seed(folder))
        if self.out is None and folder != default:
            reason = "it has the latest run" if self.resume else "the folders before it contain earlier runs"
            err.print(f"offbeat: the run's folder is {shown(folder)}: {reason}")
        if self.method is not None:
            # a script's main worker names the optimizer, which is usually the script's own
            err.print(f"offbeat: the method is {shown(brief(self.settings, without=Rule if self.script else ()))}")
        hosts = max(self.shards, self.ranks)
        counts: list[int] = []  # the run's gradients in the first and in the last status
        with (
            lock,
            unblocked_output(),
            watcher(folder) as forward_log,
            kept_up(lambda: file_in(folder).parent),
            board(self.show_worker) as show_status,
        ):
            crowded = CrowdedGpu(self.workers)

            def on_status(status: dict[str, Any]) -> None:
                # the status has only the device of each worker's first rank
                if not each_worker and self.ranks == 1 and (warning := crowded.check(RunStatus(status))):
                    err.print(f"offbeat: {shown(warning)}")
                counts[1:] = [status["gradients"]]
                show_status(status)
                forward_log()

            run = LocalRun(
                folder,
                server,
                worker,
                self.workers,
                hosts,
                self.restarts,
                self.ranks,
                environment=variables,
                grace=seconds,
                resume=self.resume,
                on_status=on_status,
                on_line=line_printer(self.show_worker),
                on_bars=show_status.show_bars,
                terminal=show_status.terminal,
                each_worker=each_worker,
                invited=partial(self._show_invitation, folder) if self.invite else None,
                is_trainer=self.trainer,
                may_be_unported=bool(self.script) and not (self.trainer or mentions_offbeat(self.script)),
            )
            end = run.run()
        if end.why:
            err.print(f"offbeat: {shown(end.why)}\nlogs are in {shown(folder / 'logs')}")
        if end.is_refused:
            return USAGE
        status = {RunOutcome.OVER: 0, RunOutcome.FAILED: FAILED, RunOutcome.STOPPED: INTERRUPTED}[end.ending]
        trace = read_trace(folder)
        done, has_added = trace.gradients, len(set(counts)) > 1 or not self.resume
        if not done and end.ending is RunOutcome.OVER and end.have_finished and not (trace.shortfalls or trace.verdict):
            err.print("offbeat: the scripts have ended their loops without a step: nothing was left to train")
            return 0
        if not done:
            err.print("offbeat: no gradient was computed, so there is no model: see the logs")
            return status or FAILED
        if not has_added and end.ending is RunOutcome.FAILED and not end.whole:
            return FAILED  # the results stay as they were, and another resume would fail in the same way
        if not has_added and end.ending is RunOutcome.OVER:
            err.print(f"offbeat: no gradient was added: the run was complete already, with {done:,}")
        if end.whole and hosts > 1:
            try:
                unite_files(folder, hosts)
            except OSError as error:
                err.print(f"offbeat: merging the model failed; see {shown(folder / 'shard-*' / MODEL)}: {shown(error)}")
                return FAILED
        last = RunStatus.read(file_in(folder).parent)
        unfinished = unfinished_work(last, end.ending is RunOutcome.OVER)
        if end.whole:
            show_outcome(last)
            show_evaluation(trace)
        write_results(trace, folder, stored_command(argv, self.script), end.whole, unfinished)
        if end.whole:
            show_model(folder)
            show_own_files(last, self.script)
        else:
            err.print(f"offbeat: the model was not written; resume the run with --resume --out {shown(folder)}")
        if unfinished and all(worker.refusal for worker in end.workers):
            err.print(f"offbeat: the run is incomplete: {unfinished}. First make the change that the error above names")
        elif unfinished:
            flags = [] if self.resume else ["--resume"]
            if self.out is None:
                flags += ["--out", str(folder)]
            wait = " The other machines wait." if self.invite and end.ending is not RunOutcome.OVER else ""
            command = command_line([argv[0], *flags, *argv[1:]], self.script)
            err.print(f"offbeat: the run is incomplete: {unfinished}.{wait} To continue it, run\n  {shown(command)}")
        if show_verdict(trace) or unfinished:
            return status or FAILED
        if end.failed and end.ending is RunOutcome.OVER:
            show_failures(last, [end.processes[name] for name in end.failed])
            return PARTLY
        return status or (0 if end.whole else FAILED)

    def _worker_variables(self) -> list[dict[str, str]]:
        """The environment variables of each worker. There are none by default, since a script may choose any GPU."""
        if self.invite:
            return worker_variables(self.workers, self.gpus)
        return gpu_variables(self.workers, self.gpus) if self.gpus else []

    def _show_invitation(self, folder: Path) -> str:
        """Print the invitation that the server has stored. Returns its token."""
        invitation = Invitation.stored(folder)
        invitation.show(folder, self.script, not self.local_data, self.trainer)
        return invitation.token

    def _invitation_flags(self) -> list[str]:
        """The flags of a server that takes guests."""
        if not self.script:
            raise ValueError(
                "--invite: give a script, as in offbeat launch --invite train.py; a task runs on this machine only"
            )
        worker_command(self.script, self.trainer)
        Invitation.new(self.advertise, self.port)  # raises errors before any process starts
        resident = msgspec.json.encode(introduce(self.name, self.workers, self.script)).decode()
        flags = ["--invite", "--resident", resident, *(["--advertise", self.advertise] if self.advertise else [])]
        return flags + (["--port", str(self.port)] if self.port else [])

    def _result_flags(self, argv: Sequence[str]) -> list[str]:
        """The server's flags that change the result. A resumed run keeps what the user has not typed."""
        exact, gain, adapt = (typed(self, name, argv) for name in ("exact", "gain", "adapt"))
        if self.share_steps == "never" or self.ahead not in (None, "never") or self.gain != 1:
            exact = False
        switches = {"exact": exact, "adapt": adapt}
        flags = [f"--{name}" if is_on else f"--no-{name}" for name, is_on in switches.items() if is_on is not None]
        return flags + ([] if gain is None else ["--gain", repr(gain)])

    def _as_begun(self, folder: Path, argv: Sequence[str]) -> Self:
        """This command for the run of a task in ``folder``, with what ``argv`` leaves out of its task, method and length."""
        found = snapshot.newest(file_in(folder).parent / SNAPSHOTS, LAUNCH, device="meta", parse=read)
        if found is None or not found[1]["problem"]:
            return self
        content, plain, given = found[1], self.defaults([]), given_flags(argv, ())
        stored: dict[str, Any] = {
            "gradients": self.gradients or content["choices"]["gradients"],
            "seed": self.seed or content["seed"],
        }
        if "task" not in given and self.data == plain.data:
            stored["data"] = read(content["problem"])
        if not given.keys() & {"method", "warmup"} and self.settings == plain.settings:
            stored["settings"] = read((content["automatic"] or content)["method"])
        return replace(self, **stored)

    def _commands(self, argv: Sequence[str]) -> tuple[list[str], list[str], dict[str, str]]:
        """The commands of a server and of a worker, and environment variables for both."""
        gradients = self.gradients if self.gradients or self.script else 4000
        flags = ["--workers", str(self.workers), "--seed", str(self.seed), "--transport", self.transport]
        flags += ["--timeout", str(self.timeout), "--evaluations", str(self.evaluations)]
        flags += [] if self.snapshot_every is None else ["--snapshot-every", str(self.snapshot_every)]
        flags += [] if self.memory_limit is None else ["--memory-limit", str(self.memory_limit)]
        flags += ["--relay"] if self.relay else []
        flags += self._result_flags(argv)
        flags += self._invitation_flags() if self.invite else []
        flags += ["--gradients", str(gradients)] if gradients else []
        modules = ["--import", *self.imports] if self.imports else []
        variables = {} if "OMP_NUM_THREADS" in os.environ else {"OMP_NUM_THREADS": "1"}
        variables |= import_variables(self.imports, self.script)
        variables |= {"OFFBEAT_SHARE_STEPS": self.share_steps} if typed(self, "share_steps", argv) else {}
        variables |= {"OFFBEAT_AHEAD": self.ahead} if self.ahead else {}
        variables |= {"OFFBEAT_LOCAL_DATA": "1"} if self.local_data else {}
        variables |= {"OFFBEAT_DATA_MAY_DIFFER": "1"} if self.data_may_differ else {}
        if self.method is not None or not self.script:
            method = warmed(self.settings, self.warmup, gradients or 1, self.workers)
            method.check(self.workers)
            flags += ["--method", repr(method)]
            variables["OFFBEAT_METHOD"] = repr(method)
        offbeat = [sys.executable, "-m", "offbeat"]
        if self.script:
            worker = worker_command(self.script, self.trainer)
            variables = script_variables(variables, self.trainer)
        else:
            require(self, "ranks", self.ranks == 1, "only the workers of a script can have more than one")
            require(self, "share_steps", self.share_steps != "always", "only the steps of a script can be shared")
            for name in "adapt", "ahead", "exact", "local_data", "data_may_differ":
                require(self, name, not getattr(self, name), "is only for a script")
            require(self, "gain", self.gain == 1, "is only for a script: for a task, set --lr")
            task = replace(self.data, seed=self.seed)
            task.x0()  # raises errors about its data before any process starts
            worker = [*offbeat, "worker", "--task", repr(task), *modules]
            worker += ["--speed", repr(self.speed)] if self.speed else []
            worker += ["--faults", *map(repr, self.faults)] if self.faults else []
        return [*offbeat, "server", "--status", *flags, *modules], worker, variables
