"""`FindingsKeeper`: makes the findings of shared steps outlast the main worker's process, and undoes the steps that
they affect."""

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
    """Stores the auditor's findings with the run, tells the user of them, and undoes the steps that they affect.

    The findings are a note of the run, so they still hold after a restart, a resume or a takeover, and a new auditor
    begins with them. Only the script's thread uses this object.

    Args:
        auditor: The main worker's auditor.
        script: The training script.
        steps: The number of steps that the run has taken.

    Raises:
        RunRefused: If the run still contains steps that a finding has affected.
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
        """No batch is cut until the run has taken this many steps."""
        return self._kept.uncut_until

    def keep_uncut(self, steps: int) -> None:
        """Store that no batch is to be cut until the run has taken this many ``steps``, also after a restart."""
        self._kept.uncut_until = steps
        self._script.notes.write(FINDINGS, self._kept)

    def act(self) -> None:
        """After a step, tell the user of new findings, and store them.

        Raises:
            MustRestart: If they affect any steps, so that the script must continue from an earlier checkpoint.
            RunRefused: If there is no such checkpoint.
        """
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
    """Return the clause with which a `SharingFinding.text` begins, without the consequence and the advice."""
    return text.partition(", so ")[0]
