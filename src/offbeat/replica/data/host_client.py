"""TODO"""

from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from ...errors import LinkLost, RunRefused
from ...runtime.protocol.accounts.requests import AddPart, AskEpoch, HostRequest, RefuseRun, Response, Tell
from ...runtime.worker.driver import Driver, raise_refusal
from ..exit import ExitGuard
from ..per_worker import Kind, is_meant, with_way_out


class HostClient:
    def __init__(self, worker: Driver, guard: ExitGuard, alone: bool, may_differ: Collection[str]) -> None:
        self._worker = worker
        self._guard = guard
        self._alone = alone
        self._may_differ = may_differ
        self._ask_at_end: Callable[[Any], Any] | None = None  # see `asking_at_end`
        self._logged = set[str]()  # the kinds of warning that have been logged

    @property
    def is_joined(self) -> bool:
        """Whether the worker is in a launched run, and has not left it."""
        return not (self._alone or self._worker.left)

    def request[A: Response](self, request: HostRequest[A]) -> A:
        """The host's answer to a request. Raises ``ValueError`` if it refuses."""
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
        """A block with this `ask_at_end`."""
        self._ask_at_end = ask
        try:
            yield
        finally:
            self._ask_at_end = None

    def run_epoch(self, count: int = 0) -> int:
        """The epoch that the run is in. ``count`` is how many there will be, 0 if unknown."""
        return self.request(AskEpoch(count)).epoch

    def stopped(self) -> bool:
        """Whether a worker has ended the run for all workers."""
        return not self._worker.left and self.request(AskEpoch()).stopped

    def is_complete(self) -> bool:
        """Whether no minibatch is left for another epoch, because a worker has ended the run or its total is leased.

        Otherwise the loops of all later epochs would be empty, and a resumed run would begin after them.
        """
        if self._worker.left:
            return False
        run = self.request(AskEpoch())
        return run.stopped or run.complete

    def refuse(self, text: str) -> NoReturn:
        """End the run at all workers, and raise `RunRefused`. ``text`` calls this worker "it", and says what to change."""
        refusal = RunRefused(f"worker {self._worker.terms.worker}: {text}")
        self._worker.refusal = str(refusal)
        if self.is_joined:
            with suppress(LinkLost):
                self.request(RefuseRun(text[:2000]))
        raise refusal

    def refuse_partial(self, kind: Kind, text: str) -> None:
        """`refuse` a value that covers only this worker, unless there is no other, or the script means it."""
        if self._worker.terms.has_several and not is_meant(kind):
            self.refuse(with_way_out(kind, text))

    def refuse_difference(self, name: str, text: str) -> None:
        """Raise ``ValueError`` for the way in which ``text`` says that this worker differs from the main one, unless the
        user has allowed that by its ``name``."""
        if name not in self._may_differ:
            self.report_refusal(text)
            raise ValueError(
                f"worker {self._worker.terms.worker}: {text}. Give all machines the same settings, or join with "
                f"--may-differ {name} (OFFBEAT_MAY_DIFFER={name}) if it is meant to differ"
            )

    def report_refusal(self, reason: str) -> None:
        """Tell the host's terminal why this worker, which ``reason`` calls "it", is about to raise an error."""
        self._worker.report.warnings.append(f"it is refused, because {reason}")

    def report_missed(self, what: str, is_lacking: bool = True) -> None:
        """Tell the terminals at once that the main worker has not been there for ``what``. ``is_lacking``: its script is
        known to act there."""
        text = f"it has missed {what}, and with it what its script does there, such as saving"
        self.tell(text, is_lacking)

    def tell(self, text: str, is_lacking: bool) -> None:
        """Put ``text`` about this worker on the terminals at once. ``is_lacking``: it says what the run's result lacks,
        and the run ends as incomplete."""
        if text not in self._logged:
            self.warn_once(text, f"worker {self._worker.terms.worker}: {text}")
            if self.is_joined or self._ask_at_end is not None:
                self.request(Tell(text[:2000], is_lacking))

    def warn_host(self, kind: str, text: str) -> None:
        """`warn_once` about this worker, which ``text`` calls "it", also on the host's terminal."""
        if kind not in self._logged and not self._alone:
            self._worker.report.warnings.append(text[:2000])
        self.warn_once(kind, f"worker {self._worker.terms.worker}: {text}")

    def warn_once(self, kind: str, text: str) -> None:
        """Log ``text``, unless a warning of this ``kind`` was logged before."""
        if kind not in self._logged:
            self._logged.add(kind)
            self._worker.log.warning(text)
