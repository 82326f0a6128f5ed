"""The live page of a run, in a real browser."""

import json
import os
import re
import signal
from pathlib import Path
from typing import Any

import pytest

from tests.shared_steps.test_script import Team
from tests.support.browser import CHROMIUM, Browser
from tests.support.runs import Processes, wait_until
from tests.watch.test_watch import WatchThread

pytest.importorskip("websocket")
pytestmark = pytest.mark.skipif(CHROMIUM is None, reason="Chromium was not found: apt-get install chromium")

STATES = "[...document.querySelectorAll('#workers tr')].map(row => row.dataset.state)"
PATHS = "Object.fromEntries([...document.querySelectorAll('[id^=chart-]')].map(s => [s.id, s.querySelectorAll('path').length]))"


def worker_pid(worker: int, parent: int) -> int:
    """The process of this worker, among the children of the launcher ``parent``."""
    for path in Path("/proc").glob("[0-9]*"):
        try:
            variables = (path / "environ").read_bytes().split(b"\0")
            is_child = int((path / "stat").read_text().rpartition(")")[2].split()[1]) == parent
        except OSError, ValueError:
            continue
        if is_child and b"OFFBEAT_WORKER=%d" % worker in variables:
            return int(path.name)
    raise LookupError(f"worker {worker} has no process")


def test_the_page_shows_the_death_of_a_worker(processes: Processes, tmp_path: Path) -> None:
    """One of four workers is killed and restarted. Then the run ends, and the page with its launcher."""
    argv = [
        "launch",
        "--task",
        "quadratic",
        "--workers",
        "4",
        "--gradients",
        "1000000",
        "--speed",
        "Fixed(0.02)",
        "--page",
        "0",
        "--track",
        "csv",
        "--out",
        "run",
    ]
    process = processes.start("-m", "offbeat", *argv, forked=False)
    url: Any = wait_until(lambda: re.search(r"the page is at (\S+)", processes.output(process)), "its address", 90)
    with Browser(tmp_path) as browser:
        browser.open(url[1])
        wait_until(lambda: browser.evaluate(STATES) == ["alive"] * 4, "four workers on the page", 90)
        wait_until(
            lambda: browser.evaluate(PATHS) == {"chart-loss": 1, "chart-rate": 4, "chart-lag": 4, "chart-gap": 4},
            "curves",
        )
        devices = "[...document.querySelectorAll('#workers tr')].map(row => row.children[2].innerText)"
        wait_until(lambda: browser.evaluate(devices) == ["cpu"] * 4, "the device of each worker")
        titles = browser.evaluate("[...document.querySelectorAll('[id^=chart-] h2')].map(title => title.textContent)")
        assert titles[1] == "Steps per second each worker"
        assert "times" in browser.evaluate("document.getElementById('work').textContent")
        timeline = "document.querySelector('#timeline svg').textContent"
        wait_until(lambda: browser.evaluate(timeline).count("worker") == 4, "a step of each worker")
        assert browser.evaluate("document.getElementById('no-loss').hidden")
        os.kill(worker_pid(2, process.pid), signal.SIGKILL)
        wait_until(
            lambda: "worker 2 is lost" in browser.evaluate("document.getElementById('happened').textContent"),
            "the loss",
        )
        wait_until(
            lambda: "worker 2 was killed by SIGKILL" in browser.evaluate("document.getElementById('log').textContent"),
            "why",
        )
        wait_until(lambda: browser.evaluate(STATES) == ["alive"] * 4, "its restart", 90)
        assert browser.evaluate("document.querySelectorAll('.death').length") == 4
        assert browser.evaluate("document.querySelectorAll('#timeline .crash').length") == 1
        assert browser.evaluate("document.querySelectorAll('#workers tr')[2].lastChild.textContent") == "1"
        browser.resize(390, 800, dark=True)
        wait_until(lambda: browser.evaluate("document.documentElement.scrollWidth") == 390, "a page that fits a phone")
        assert browser.problems == []
        process.send_signal(signal.SIGINT)
        assert processes.wait(process) == 130
        wait_until(
            lambda: "no connection" in browser.evaluate("document.getElementById('phase').textContent"),
            "a notice that the page has no connection",
        )
    rows = (tmp_path / "run" / "metrics.csv").read_text().splitlines()
    assert rows[0].startswith("gradients,seconds,loss,lag")
    assert len(rows) > 100


def test_the_page_shows_the_share_of_a_helper_and_no_staleness(clock, tmp_path):
    team = Team(clock)
    clock.map(team.train, range(2))
    status = team.run.server.status()
    team.run.stop()
    (team.run.folder / "status.json").write_text(json.dumps(status))
    watch = WatchThread(team.run.folder)
    try:
        with Browser(tmp_path) as browser:
            browser.open(f"http://127.0.0.1:{watch.port}/")
            wait_until(lambda: len(browser.evaluate(STATES)) == 2, "both workers on the page")
            rows = browser.evaluate("[...document.querySelectorAll('tr')].map(row => row.innerText.split('\\t'))")
            main, helper = (dict(zip(rows[0], row, strict=True)) for row in rows[1:])
            assert main["steps"] == "24"
            assert 40 < int(helper["share"].split()[0]) <= 50
            assert not re.search(r"\b(lag|gain in use|gradients)\b", browser.evaluate("document.body.innerText"), re.I)
            assert browser.problems == []
    finally:
        watch.over.set()
        watch.thread.join()
