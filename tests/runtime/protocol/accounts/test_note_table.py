"""Notes keep the keys and the spellings that snapshots have, and each has its type, its writer and its lifetime."""

import pytest

from offbeat.runtime.protocol.accounts import notes as table
from offbeat.runtime.protocol.accounts.dispatcher import Dispatcher
from offbeat.runtime.protocol.accounts.leases import Leases
from offbeat.runtime.protocol.accounts.notes import Notes
from offbeat.runtime.worker.run_notes import RunNotes

pytestmark = pytest.mark.quick

STORED = {
    "what the result lacks": ['["worker 0: it has missed step 20"]'],
    "sharing of steps": ["8", "whole"],
    "forced sharing of steps": ["true", "false"],
    "wishes for shared steps": ['{"share_steps": "always", "ahead": null}'],
    "findings of shared steps": [
        '{"of_script": "", "barred": {"1": "it differs"}, "doubted": [2], "sound_steps": 7, "uncut_until": 9}'
    ],
    "the run has shared its steps": ["true", "false"],
    "steps of the run": ["60"],
    "epochs of the run": ["[0, 3]"],
    "epoch of worker 0": ["0"],
    "output folder": ["out", "2024"],
    "identity of the run": ["0123"],
    "minibatch of {} examples": ["8"],
    "first step of {} examples": ["16"],
    "jobs carry their micro-batches": ["true", "false"],
    "fingerprints of drawn data": ["[[7, null, [1.0, -0.5, 0.0, 0.0, 0.0, 0.0], 0.001]]"],
    "loaded by the first process": ["[1, 0]"],
    "settings at the start": [
        '{"pass": 0, "optimizer": "SGD", "rates": [0.1], "initial rates": [null], "groups": [{}], "positions": [0]}'
    ],
    "rates of an unregistered scheduler": ["[2, [0.1, null]]"],
    "scheduler {}": ["4", "pass", "call"],
    "passes of scheduler {}": ["-1 2"],
    "object {}": ["UEsD"],
    "edits of objects in an epoch": ['[2, {"object 1: 0": "ab"}]'],
    "intervals": ["UEsD"],
    "start of the trainer": ['{"step": 10, "epoch": 0, "skipped": 10, "data": null, "digest": "a"}'],
    "checkpoints of the trainer": [
        '{"step": 9, "best": {"metric": NaN, "step": 9, "path": "a", "digest": "b", "place": "c"}, "callbacks": {}}'
    ],
    "output folders of the trainer": ['["out"]'],
    "time of the checkpoints before the run": ["1798812975000000000"],
    "tokens and operations before the run": ["[0, 1.5]"],
    "best checkpoint": ['{"best_metric": 0.5, "best_global_step": 9, "best_model_checkpoint": null}'],
    "place of the loaded checkpoint": ["{}", '{"step": 3}'],
    "rhythm of the script's epochs": ['{"epoch": 0, "number": 0, "first": 0, "passes": 1, "steps": 11}'],
    "callbacks": ["{}"],
}
"""Add to this, and change nothing: a run that is resumed would lose the note."""


def test_each_note_reads_and_writes_what_snapshots_have():
    assert {note.key: [note.text(note.value(text)) for text in STORED[note.key]] for note in table.TABLE} == STORED


def test_a_text_of_another_type_is_refused_with_its_key():
    for note in (note for note in table.TABLE if note.kind is not str):
        with pytest.raises(ValueError, match=f"offbeat has not written .{note.key}: "):
            note.value('"other"')


def test_only_its_writer_sets_a_note():
    run = Dispatcher(Leases())
    main, guest = (RunNotes(lambda request: run.answer(0, request), is_main) for is_main in (True, False))
    guest.write(table.MAX_STEPS, 62)
    assert [guest.agree(table.MAX_STEPS, 62), main.agree(table.MAX_STEPS, 60)] == [None, 60]
    assert guest.agree(table.MAX_STEPS, 62) == 60
    assert "only the host" in run.notes.write(table.SHARING.key, "8")
    assert run.notes.value(table.SHARING) is None


def test_a_new_launch_may_have_other_settings_and_keeps_the_progress():
    notes = Notes(table.TABLE)
    notes.texts = dict.fromkeys(STORED, "a")
    notes.end_launch()
    dropped = STORED.keys() - notes.texts.keys()
    assert dropped == {
        "sharing of steps",
        "forced sharing of steps",
        "steps of the run",
        "epochs of the run",
        "settings at the start",
    }
