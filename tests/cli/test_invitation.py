"""A server prints the command with which a worker joins, and warns of a public address without TLS."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from offbeat.cli.invitation import invitation, plain_text_warning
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
