"""`FindingsKeeper`: makes the findings of shared steps outlast the main worker's process, and undoes the steps that they affect."""

import math
from copy import deepcopy

from ...runtime.protocol.accounts.note_table import FINDINGS
from ...runtime.protocol.accounts.note_values import Findings
from ..auditor import PROOFS, Auditor
from .interface import Script

NO_RETURN = (
    "helpers may have made the steps after step {:,} wrong, and the run has no checkpoint from before them to go back to. "
    "Start a new run, with one worker unless the cause is gone. The cause is that {}"
)


class FindingsKeeper:
    """Connects the ``auditor`` of a main worker to its run, which has taken these ``steps``. Only the thread of the
    ``script`` uses it.

    The findings are a note of the run, so they hold after a restart, a resume and a takeover. The auditor begins with them.
    Raises `RunRefused` if the run still has steps that one of them has affected.
    """

    def __init__(self, auditor: Auditor, script: Script, steps: int) -> None:
        self._auditor, self._script = auditor, script
        self._kept = kept = script.notes.read(FINDINGS) or Findings()
        texts = [*filter(None, [kept.of_script]), *kept.barred.values()]
        if kept.sound_steps is not None:
            if steps > kept.sound_steps:
                script.refuse(NO_RETURN.format(kept.sound_steps, _fact(texts[0])))
            kept.sound_steps = None
            script.notes.write(FINDINGS, kept)
        auditor.is_script_ruled_out = bool(kept.of_script)
        auditor.owed_at_start = dict.fromkeys(kept.doubted, PROOFS) | dict.fromkeys(map(int, kept.barred), math.inf)
        auditor.unchecked = dict(script.keep_counters("unchecked steps", lambda: deepcopy(auditor.unchecked)) or {})
        for text in texts:
            script.warn(text, f"{text}. That was found earlier in this run")

    @property
    def uncut_until(self) -> int:
        """See `Findings.uncut_until`."""
        return self._kept.uncut_until

    def keep_uncut(self, steps: int) -> None:
        """Let later processes cut no batch until the run has taken these ``steps``."""
        self._kept.uncut_until = steps
        self._script.notes.write(FINDINGS, self._kept)

    def act(self) -> None:
        """After a step, tell the user of new findings, and keep them. If they affect any steps, this raises `MustRestart`,
        or `RunRefused` if the run cannot go back."""
        kept, findings = self._kept, self._auditor.take_findings()
        if not findings:
            return
        for worker, text, sound in findings:
            if worker is None:
                kept.of_script = text
            elif sound is None:
                kept.doubted = sorted({*kept.doubted, worker})
            else:
                kept.barred[str(worker)] = text
            outcome = (
                "No step is affected"
                if sound is None
                else f"The steps after step {sound:,} may be affected, so they are undone"
            )
            self._script.warn(text, f"{text}. {outcome}")
        affecting = {each.sound_steps: each.text for each in findings if each.sound_steps is not None}
        kept.sound_steps = min(affecting, default=None)
        self._script.notes.write(FINDINGS, kept)
        if kept.sound_steps is not None:
            self._script.go_back(kept.sound_steps)
            self._script.refuse(NO_RETURN.format(kept.sound_steps, _fact(affecting[kept.sound_steps])))


def _fact(text: str) -> str:
    """The beginning of a `SharingFinding.text`."""
    return text.partition(", so ")[0]
