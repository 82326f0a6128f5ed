"""A server prints how others join. An invitation is one word."""

import re
import shlex
from pathlib import Path

import pytest

from offbeat.cli.invitation import Invitation, invitation
from tests.support.runs import Processes, wait_until

TOKEN = "a secret that no log may have"


def test_the_printed_command_joins_the_run_and_no_output_has_the_token(processes: Processes) -> None:
    flags = "--method", "asgd", "--gradients", "5", "--out", "run"
    server = processes.offbeat("server", *flags, OFFBEAT_TOKEN=TOKEN)
    line = wait_until(lambda: re.search(r"OFFBEAT_TOKEN=TOKEN offbeat (.*) SCRIPT\n", processes.output(server)), "it")
    worker = processes.offbeat(*shlex.split(line[1]), "--task", "Quadratic()", OFFBEAT_TOKEN=TOKEN)
    assert (processes.wait(worker), processes.wait(server)) == (0, 0)
    assert not [path for path in processes.folder.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]


def test_a_server_without_a_token_admits_only_its_user(processes: Processes) -> None:
    server = processes.offbeat("server", "--method", "asgd", "--gradients", "5")
    line = wait_until(lambda: re.search(r"\n  offbeat (.*) SCRIPT\n", processes.output(server)), "the command")
    words = *shlex.split(line[1]), "--task", "Quadratic()"
    home = str(processes.folder / "another user")
    stranger = processes.offbeat(*words, XDG_STATE_HOME=home, LOCALAPPDATA=home)
    assert (processes.wait(stranger), "refuses the token" in processes.output(stranger)) == (2, True)
    assert (processes.wait(processes.offbeat(*words)), processes.wait(server)) == (0, 0)


def test_the_command_suits_a_shell_and_says_where_the_token_is() -> None:
    text = invitation("[fd00::1]:5000", True, Path("where"))
    assert "another machine, run this with the token in where" in text
    assert text.endswith("OFFBEAT_TOKEN=TOKEN offbeat worker --server '[fd00::1]:5000' SCRIPT")
    assert "TOKEN" not in invitation("127.0.0.1:5000", False)


INVITATION = Invitation(("127.0.0.1", "::1", "localhost"), 7460, "0123456789abcdef" * 2)


def test_an_invitation_survives_a_chat_window() -> None:
    word = INVITATION.word
    assert re.fullmatch("[a-z0-9]+", word)
    for text in word, word.upper(), f" `{word[:30]}-\r\n{word[30:]}`.\u200b":
        assert Invitation.read(text) == INVITATION
    assert INVITATION.addresses == ["tls://127.0.0.1:7460", "tls://[::1]:7460", "tls://localhost:7460"]
    assert INVITATION.token not in repr(INVITATION)


def test_a_damaged_invitation_is_refused_and_not_repeated() -> None:
    word = INVITATION.word
    mistyped = [word[:k] + ("a" if word[k] != "a" else "b") + word[k + 1 :] for k in range(3, len(word) - 1)]
    for text in *(word[:k] for k in range(3, len(word))), *mistyped:
        with pytest.raises(ValueError, match="copy all of it again") as refusal:
            Invitation.read(text)
        assert word[3:12] not in str(refusal.value)
    with pytest.raises(ValueError, match="this is not an invitation"):
        Invitation.read("127.0.0.1:7460")
    with pytest.raises(ValueError, match="install the host's version"):
        Invitation.read(f"ob2{word[3:]}")


def test_only_a_resumed_run_keeps_token_and_port_and_it_adds_new_addresses(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("offbeat._base.machine.addresses", lambda: ["127.0.0.2"])
    INVITATION.store(tmp_path)
    assert Invitation.new(None, 0, tmp_path) == Invitation(("127.0.0.2", *INVITATION.hosts), 7460, INVITATION.token)
    assert len({INVITATION.token, Invitation.new(None, 0).token, Invitation.new(None, 0).token}) == 3
    (tmp_path / "invitation").write_text("ob1")
    with pytest.raises(ValueError, match="invitation is damaged: delete it"):
        Invitation.new(None, 0, tmp_path)
