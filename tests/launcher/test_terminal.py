"""A script's progress bars reach the terminal as they would without a launcher. tqdm and rich draw them here."""

import io

import pytest
from rich.console import Console
from rich.live import Live

from offbeat.launcher.terminal import HOLD, MOST_ROWS, VirtualTerminal, plain

tqdm = pytest.importorskip("tqdm").tqdm
pytestmark = [pytest.mark.quick, pytest.mark.portable]


class Viewer(io.StringIO):
    """A file that passes what is written to a `VirtualTerminal`, in pieces of ``size`` bytes, and looks at it after each."""

    def __init__(self, size: int = 1 << 16) -> None:
        super().__init__()
        self.screen, self.size, self.now, self.lines = VirtualTerminal(), size, 0.0, list[str]()

    def write(self, text: str) -> int:
        data = text.encode()
        for start in range(0, len(data), self.size):
            self.screen.add(data[start : start + self.size], self.now)
            self.lines += self.screen.take_lines(self.now)
        return len(text)

    def wait(self) -> tuple[list[str], list[str]]:
        """The finished lines and the other rows, after a pause."""
        self.now += 2 * HOLD
        self.lines += self.screen.take_lines(self.now)
        return self.lines, self.screen.rows

    def end(self) -> list[str]:
        return self.lines + self.screen.take_lines(self.now, has_ended=True)


def bar(viewer: Viewer, name: str, **options) -> tqdm:
    return tqdm(total=3, desc=name, file=viewer, mininterval=0, bar_format="{desc} █ {n}", **options)


@pytest.mark.parametrize("size", [1, 1 << 16], ids=["byte by byte", "whole"])
def test_a_bar_within_a_bar_is_redrawn_and_leaves_no_line(size: int) -> None:
    viewer = Viewer(size)
    with bar(viewer, "training") as outer:
        outer.update()
        assert viewer.wait() == ([], ["training █ 1"])
        with bar(viewer, "evaluation", leave=False) as inner:
            for count in 1, 2:
                inner.update()
                assert viewer.wait() == ([], ["training █ 1", f"evaluation █ {count}"])
            tqdm.write("ok", file=viewer)
            assert viewer.wait() == (["ok"], ["training █ 1", "evaluation █ 2"])
        assert viewer.wait() == (["ok"], ["training █ 1"])
        assert viewer.screen.bars == ["training █ 1"]
        outer.update(2)
    assert viewer.wait() == (["ok", "training █ 3"], [])


@pytest.mark.parametrize("size", [1, 1 << 16], ids=["byte by byte", "whole"])
def test_a_live_display_of_rich_is_redrawn_below_what_its_console_prints(size: int) -> None:
    viewer = Viewer(size)
    console = Console(file=viewer, force_terminal=True, legacy_windows=False, highlight=False, _environ={})
    with Live("one 0\ntwo 0", console=console, auto_refresh=False, redirect_stdout=False) as live:
        live.refresh()
        assert viewer.wait() == ([], ["one 0", "two 0"])
        console.print("a line")
        live.update("one 1\ntwo 1\nthree 1", refresh=True)
        assert viewer.wait() == (["a line"], ["one 1", "two 1", "three 1"])
    assert viewer.end() == ["a line", "one 1", "two 1", "three 1"]


@pytest.mark.parametrize(
    ("written", "lines"),
    [
        ("a\r\n\r\nb \r\n", ["a", "", "b "]),
        ("long text\rshort\n", ["shorttext"]),
        ("long text\rshort\x1b[K\n", ["short"]),
        ("10 %\b\b\b\b25\n", ["25 %"]),
        ("\x1b[31mred\x1b[0m\n", ["\x1b[31mred\x1b[0m"]),
        ("\x1b]0;a title\x07\x1b[6n\x1b]8;;file:x\x1b\\link\x1b]8;;\x1b\\\n", ["link"]),
        ("\x1b[99999999999Aup\x1b[", ["up"]),
    ],
)
@pytest.mark.parametrize("size", [1, 1 << 16], ids=["byte by byte", "whole"])
def test_codes_are_obeyed_or_dropped_and_only_colours_stay(written: str, lines: list[str], size: int) -> None:
    viewer = Viewer(size)
    viewer.write(written)
    assert viewer.end() == lines
    assert "\x1b" not in plain("".join(lines))


def test_an_ordinary_line_is_final_at_once_and_few_wait_behind_a_hidden_cursor() -> None:
    viewer = Viewer()
    viewer.write("first\n\x1b[?25l" + "line\n" * 100)
    assert viewer.lines == ["first"] + ["line"] * (100 - MOST_ROWS)
