"""`HostClient`: how the code around a script asks the host, warns the user, and refuses a run that would go wrong."""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from ...errors import LinkLost, RunRefused
from ...runtime.protocol.accounts.requests import AddPart, AskEpoch, HostRequest, RefuseRun, Response, Tell
from ...runtime.worker.driver import Driver, raise_refusal
from ..exit import ExitGuard
from ..per_worker import Kind, is_meant, with_way_out


class HostClient:
    """Sends a replica's requests to the host, and its warnings and refusals to the logs and terminals.

    The texts about a worker call it "it", because the worker's name is put in front of them. A worker that runs alone
    answers its own requests.

    Args:
        worker: The worker whose connection carries the requests.
        guard: Is told while offbeat, and not the script, is waiting for an answer.
        alone: Whether the run has no host, and ends with this process.
        may_differ: The names of the settings in which the user allows this worker to differ from the main one.
    """

    def __init__(self, worker: Driver, guard: ExitGuard, alone: bool, may_differ: Collection[str]) -> None:
        self._worker = worker
        self._guard = guard
        self._alone = alone
        self._may_differ = may_differ
        self._ask_at_end: Callable[[Any], Any] | None = None  # see `asking_at_end`
        self._logged = set[str]()  # the kinds of warning that have been logged

    @property
    def is_joined(self) -> bool:
        """Whether the worker is in a run that has a host, and has not left it."""
        return not (self._alone or self._worker.left)

    def request[A: Response](self, request: HostRequest[A]) -> A:
        """Send a request, wait for the host's answer, and return it. Raises ``ValueError`` if the host refuses."""
        answer: A
        if self._ask_at_end is not None and isinstance(request, Tell | AddPart):
            answer = self._ask_at_end(request)
        else:
            with self._guard.driving():
                answer = self._worker.patiently(lambda: self._worker.ask(request))
        raise_refusal(answer.bulletin.refused)
        if warning := answer.bulletin.warning:
            self.warn_once(warning, warning)
        return answer

    @contextmanager
    def asking_at_end(self, ask: Callable[[Any], Any] | None) -> Iterator[None]:
        """Inside of ``with``, send warnings and parts of sums through ``ask``, unless that is None.

        This is for a worker that has left the run, and has the run's result: see `Result.ask`.
        """
        self._ask_at_end = ask
        try:
            yield
        finally:
            self._ask_at_end = None

    def run_epoch(self, count: int = 0) -> int:
        """Ask which epoch the run is in. ``count`` is how many epochs the script trains for, or 0 if unknown."""
        return self.request(AskEpoch(count)).epoch

    def stopped(self) -> bool:
        """Ask whether a worker has ended the run for all workers."""
        return not self._worker.left and self.request(AskEpoch()).stopped

    def is_complete(self) -> bool:
        """Ask whether no minibatch is left for another epoch, because the run was stopped or its total is leased.

        A loop over epochs must end then. Otherwise all later epochs would be empty, and a resumed run would begin
        after them.
        """
        if self._worker.left:
            return False
        run = self.request(AskEpoch())
        return run.stopped or run.complete

    def refuse(self, text: str) -> NoReturn:
        """End the run at all workers, and raise `RunRefused`. ``text`` says what is wrong, and what to change."""
        refusal = RunRefused(f"worker {self._worker.terms.worker}: {text}")
        self._worker.status.refusal = str(refusal)
        if self.is_joined:
            with suppress(LinkLost):
                self.request(RefuseRun(text[:2000]))
        raise refusal

    def refuse_partial(self, kind: Kind, text: str) -> None:
        """`refuse` the run because its script would use a value that covers only this worker, such as its own sum.

        Nothing happens if the run has no other worker, or the script has accepted this ``kind`` by `per_worker`.
        """
        if self._worker.terms.has_several and not is_meant(kind):
            self.refuse(with_way_out(kind, text))

    def refuse_difference(self, name: str, text: str) -> None:
        """Raise ``ValueError`` because this worker differs from the main one in the way that ``text`` describes.

        Nothing happens if the user has allowed the difference, by passing its ``name`` to ``--may-differ``.
        """
        if name not in self._may_differ:
            self.report_refusal(text)
            raise ValueError(
                f"worker {self._worker.terms.worker}: {text}. Give all machines the same settings, or join with "
                f"--may-differ {name} (OFFBEAT_MAY_DIFFER={name}) if it is meant to differ"
            )

    def report_refusal(self, reason: str) -> None:
        """Tell the host's terminal, with the worker's next report, why this worker is about to raise an error."""
        self._worker.reporter.report.warnings.append(f"it is refused, because {reason}")

    def report_missed(self, what: str, is_lacking: bool = True) -> None:
        """Tell the terminals at once that the main worker has missed ``what``, such as a step or the end of an epoch.

        Args:
            is_lacking: Whether its script is known to act there, so that the run's result lacks something.
        """
        text = f"it has missed {what}, and with it what its script does there, such as saving"
        self.tell(text, is_lacking)

    def tell(self, text: str, is_lacking: bool) -> None:
        """Show ``text`` about this worker on the terminals at once, unless it was shown before.

        Args:
            is_lacking: Whether the text says what the run's result lacks. The run then ends as incomplete.
        """
        if text not in self._logged:
            self.warn_once(text, f"worker {self._worker.terms.worker}: {text}")
            if self.is_joined or self._ask_at_end is not None:
                self.request(Tell(text[:2000], is_lacking))

    def warn_host(self, kind: str, text: str) -> None:
        """Like `warn_once`, but the warning also goes to the host's terminal, with the worker's next report."""
        if kind not in self._logged and not self._alone:
            self._worker.reporter.report.warnings.append(text[:2000])
        self.warn_once(kind, f"worker {self._worker.terms.worker}: {text}")

    def warn_once(self, kind: str, text: str) -> None:
        """Log ``text``, unless a warning of this ``kind`` was logged before."""
        if kind not in self._logged:
            self._logged.add(kind)
            self._worker.log.warning(text)
