"""A server prints how others join, and warns of a public address without TLS. An invitation is one word."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from offbeat.cli.invitation import Invitation, invitation, plain_text_warning
from tests.support.runs import Processes, wait_until

TOKEN = "a secret that no log may have"
PUBLIC = "100.128.0.1"  # it is only printed, never dialled


def test_the_printed_command_joins_the_run_and_no_output_has_the_token(processes: Processes) -> None:
    flags = "--tls", "--method", "asgd", "--gradients", "5", "--out", "run"
    server = processes.offbeat("server", *flags, OFFBEAT_TOKEN=TOKEN)
    line = wait_until(lambda: re.search(r"OFFBEAT_TOKEN=TOKEN offbeat (.*) SCRIPT\n", processes.output(server)), "it")
    worker = processes.offbeat(*shlex.split(line[1]), "--problem", "Quadratic()", OFFBEAT_TOKEN=TOKEN)
    assert (processes.wait(worker), processes.wait(server)) == (0, 0)
    assert "tls://" in line[1]
    assert not [path for path in processes.folder.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]


@pytest.mark.parametrize("tls", [False, True])
def test_a_server_at_a_public_address_warns_unless_it_encrypts(processes: Processes, tls: bool) -> None:
    server = processes.offbeat("server", "--advertise", PUBLIC, *["--tls"] * tls, OFFBEAT_TOKEN=TOKEN)
    wait_until(lambda: "SCRIPT" in processes.output(server), "the command")
    assert (f"{PUBLIC} is a public address" in processes.output(server)) != tls


def test_only_public_addresses_get_the_warning() -> None:
    assert not plain_text_warning(
        "", "127.0.0.1", "10.0.0.1", "192.168.1.5", "100.64.0.1", "0.0.0.0", "::", "[fd00::1]"
    )
    assert plain_text_warning("10.0.0.1", PUBLIC).startswith(PUBLIC)


def test_the_command_suits_a_shell_and_says_where_the_token_is() -> None:
    text = invitation("tls://[fd00::1]:5000", True, Path("where"))
    assert "another machine, run this with the token in where" in text
    assert text.endswith("OFFBEAT_TOKEN=TOKEN offbeat worker --server 'tls://[fd00::1]:5000' SCRIPT")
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
    monkeypatch.setattr("offbeat._base.interfaces.addresses", lambda: ["127.0.0.2"])
    INVITATION.store(tmp_path)
    assert Invitation.new(None, 0, tmp_path) == Invitation(("127.0.0.2", *INVITATION.hosts), 7460, INVITATION.token)
    assert len({INVITATION.token, Invitation.new(None, 0).token, Invitation.new(None, 0).token}) == 3
    (tmp_path / "invitation").write_text("ob1")
    with pytest.raises(ValueError, match="invitation is damaged: delete it"):
        Invitation.new(None, 0, tmp_path)
