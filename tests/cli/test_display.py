"""What the commands print."""

import io

from offbeat.cli import display


def test_a_console_prints_no_control_characters_of_its_text() -> None:
    console = display.Output(file=(text := io.StringIO()))
    console.print("\x1b[2J", display.table(["name"], [["\x1b]0;title"]]))
    assert "\x1b" not in text.getvalue()
    assert text.getvalue().count("\\x1b") == 2
