"""Messages are short, and use words that their readers know.

A program with a Trainer, with Lightning or with accelerate never calls ``shard``, so no message for it may name that.
"""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import offbeat
from tests.support.sentences import sentences

pytestmark = pytest.mark.quick
SOURCE = Path(offbeat.__file__).parent
METHOD = re.compile(r"(?<![-\w])shard(?![-\w])")
ONLY_FOR_OWN_LOOPS = {
    "replica/data/guesses.py": {"UNNAMED_EPOCH": "libraries name their epochs"},
    "replica/data/leased_pass.py": {"_lease": "libraries have one pass at a time"},
    "replica/data/data_state.py": {"of": "libraries have a plan", "begin": "libraries have a plan"},
    "replica/data/passes.py": {
        "ACCUMULATES": "libraries' passes are not watched",
    },
    "replica/data/reduction.py": {"_last_share": "only a call of replica.reduce gets there"},
    "replica/data/shard.py": {"__init__": "they check the arguments of shard"},
    "replica/data/sources.py": {"__init__": "for ranks, and for a wrapped loader, which `Steps` refuses first"},
    "runtime/protocol/accounts/lifecycle.py": {"miscounted": "libraries name their epochs"},
    "shared_steps/script/micro_batches.py": {"__iter__": "libraries do not loop over it"},
}
"""By file and function or constant: why no library gets a message there."""
ABOUT_MODELS = "cli/", "runtime/protocol/hosting/admission.py", "entry.py", "simulator/"
"""Here the word means a part of a model."""


def texts_in(node: ast.AST, owner: str = "") -> Iterator[tuple[str, str]]:
    """Each text that is no docstring, with the function or the constant that has it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant):
            continue
        if isinstance(child, ast.Constant) and isinstance(child.value, str):
            yield owner, child.value
        elif isinstance(child, ast.FunctionDef):
            yield from texts_in(child, child.name)
        elif isinstance(child, ast.Assign) and not owner:
            yield from texts_in(child, ast.unparse(child.targets[0]))
        else:
            yield from texts_in(child, owner)


def test_only_messages_for_a_scripts_own_loop_speak_of_shard() -> None:
    found: dict[str, set[str]] = {}
    for path in SOURCE.rglob("*.py"):
        name, source = path.relative_to(SOURCE).as_posix(), path.read_text("utf-8")
        if METHOD.search(source) and not name.startswith(ABOUT_MODELS):
            for owner, text in texts_in(ast.parse(source)):
                if " " in text and METHOD.search(text):
                    found.setdefault(name, set()).add(owner)
    assert found == {name: set(owners) for name, owners in ONLY_FOR_OWN_LOOPS.items()}


NO_MESSAGES = "reproduce/", "tasks/"
"""Their texts describe studies and data sets."""
PRIVATE_WORDS = re.compile(r"\b(dense messages|coding the|dealing|held back|cure|alike)\b")


def messages_in(node: ast.AST) -> Iterator[tuple[int, str]]:
    """The line and the text of each string that is no docstring and no help, with an X for each value in it."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Expr) and isinstance(child.value, ast.Constant):
            continue
        if isinstance(child, ast.AnnAssign) and ast.unparse(child.target) == "DETAILS":
            continue
        if isinstance(child, ast.JoinedStr):
            parts = (str(part.value) if isinstance(part, ast.Constant) else "X" for part in child.values)
            yield child.lineno, "".join(parts)
        elif isinstance(child, ast.Constant) and isinstance(child.value, str):
            yield child.lineno, child.value
        else:
            yield from messages_in(child)


def test_a_message_has_at_most_three_sentences_and_no_private_word() -> None:
    """Notices that are put together from several strings have tests of their own, in the two test_choice.py."""
    faulty = []
    for path in SOURCE.rglob("*.py"):
        name = path.relative_to(SOURCE).as_posix()
        if not name.startswith(NO_MESSAGES):
            for line, text in messages_in(ast.parse(path.read_text("utf-8"))):
                if " " in text and (sentences(text) > 3 or PRIVATE_WORDS.search(text)):
                    faulty.append(f"{name}:{line}: {text}")
    assert faulty == []
