"""Watching a run by the files in its folder: how they are read, what is computed from them, and access to the page."""

import contextlib
import json
import math
import random
import socket
import subprocess
import sys
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from http.client import HTTPConnection, HTTPSConnection, RemoteDisconnected
from pathlib import Path
from typing import Any

import pytest
from prometheus_client.parser import text_string_to_metric_families

import offbeat as ob
from offbeat._base.security import tls_context
from offbeat.trace import Entry, Evaluation, Event, Incident, Parser, line
from offbeat.watch import web
from offbeat.watch.follow import Follower, Tail
from offbeat.watch.status import STALE, RunStatus, write
from offbeat.watch.view import BINS, EVALUATIONS, INCIDENTS, WORKER_CURVES, Curve, GradientSums, Timeline, View
from offbeat.watch.watcher import Watcher, check
from offbeat.watch.web import metrics, page_data, time_left
from tests.support.runs import join_thread, wait_until
from tests.support.traces import in_rounds

TOKEN = "a token that is a secret"


def as_read(entry: Entry) -> Any:
    return Parser().entry(line(entry).encode())


def gradient_entry(seconds: float, worker: int = 0, step: int = 0, loss: float = 1.0, **more: Any) -> Event:
    settings: dict[str, Any] = {"lag": 1, "gap": 0.5, "normalised_gap": math.nan, "sent": 8.0} | more
    return as_read(Event(seconds, worker, step, loss=loss, **settings))


def incident_entry(seconds: float, worker: int, what: str, lost: int = 0) -> Incident:
    return as_read(Incident(seconds, worker, what, lost))


def view_of(*entries: Entry) -> View:
    view = View()
    for entry in entries:
        view.take(entry)
    return view


# reading files


def test_each_complete_line_is_read_once(tmp_path: Path) -> None:
    tail = Tail(tmp_path / "log")
    assert tail.read() == []  # the file does not exist yet
    with open(tail.path, "wb", buffering=0) as file:
        file.write(b"one\ntwo\nthr")
        assert tail.read() == [b"one", b"two"]
        assert tail.read() == []
        file.write(b"ee\n")
        assert tail.read() == [b"three"]
        assert not tail.restarted


@pytest.mark.parametrize("grown", [b"", b"x" * 1000 + b"\n"], ids=["shorter", "longer"])
def test_a_file_that_was_cut_is_read_again(tmp_path: Path, grown: bytes) -> None:
    """A server cuts its trace when it resumes from a snapshot. The file may have grown beyond its old length since."""
    tail = Tail(tmp_path / "log")
    tail.path.write_bytes(b"one\ntwo\nthree\n")
    assert len(tail.read()) == 3
    tail.path.write_bytes(b"one\nother\n" + grown)
    assert tail.read()[:2] == [b"one", b"other"]
    assert tail.restarted
    assert tail.read() == []
    assert not tail.restarted


def test_a_large_file_is_read_completely_in_pieces(tmp_path: Path) -> None:
    tail, lines = Tail(tmp_path / "log"), [b"%d" % k * 50 for k in range(60_000)]
    lines[7] = b"long" * 1_000_000
    tail.path.write_bytes(b"\n".join(lines) + b"\n")
    pieces = []
    while piece := tail.read():
        pieces.append(piece)
    assert [one for piece in pieces for one in piece] == lines
    assert len(pieces) > 10


def test_damaged_lines_are_skipped(tmp_path: Path) -> None:
    good = [line(gradient_entry(k)).encode() for k in range(3)]
    (tmp_path / "trace.jsonl").write_bytes(
        b"\n".join([good[0], b'{"operations": 1}', b"\0\0\0", b"7", good[1], b"{", good[2]]) + b"\n"
    )
    assert [entry.seconds for entry in Follower(tmp_path).read()] == [0, 1, 2]


# views and curves


def test_a_view_agrees_with_the_trace_of_a_simulated_run(tmp_path: Path) -> None:
    """The view adds up gradients, losses and lags as they arrive. The trace has all of them."""
    cluster = ob.Cluster(3, ob.Fixed(1.0), (ob.Crash(1, 20.5), ob.Join(1, 30.5)))
    run = ob.simulate(ob.methods.DanaZero(), ob.tasks.Quadratic(), cluster, gradients=200)
    run.trace.write(tmp_path / "trace.jsonl")
    follower, view = Follower(tmp_path), View()
    while entries := follower.read():
        for entry in entries:
            view.take(entry)
    steps, losses = run.trace.column("worker"), run.trace.column("loss")
    assert view.gradients == 200
    assert {n: worker.gradients for n, worker in view.workers.items()} == {n: int((steps == n).sum()) for n in range(3)}
    assert view.alive == [0, 1, 2]
    assert [(one.since, one.until, one.outcome) for one in view.workers[1].incarnations] == [
        (0.0, 20.5, "crashed"),
        (30.5, None, ""),
    ]
    bins = view.curve.until(view.seconds)
    assert sum(one.gradients for one in bins) == 200
    assert sum(one.loss for one in bins) == pytest.approx(float(losses.sum()))
    assert max(one.max_lag for one in bins) == int(run.trace.column("lag").max())


@pytest.mark.parametrize("scale", [1e-4, 1.0, 1e6])
def test_a_curve_of_any_length_keeps_all_sums_in_few_bins(scale: float) -> None:
    rng, curve, events = random.Random(1), Curve(), []
    for _ in range(5000):
        events.append((rng.random() * scale, rng.choice([math.nan, rng.random()]), rng.randrange(9)))
    for seconds, loss, lag in sorted(events, key=lambda event: event[0]):
        curve.at(seconds).add(loss, lag, math.nan)
    bins = curve.until(scale)
    assert len(bins) <= BINS
    assert sum(one.gradients for one in bins) == 5000
    assert sum(one.loss for one in bins) == pytest.approx(sum(loss for _, loss, _ in events if loss == loss))
    expected = GradientSums()
    for seconds, loss, lag in events:
        if int(seconds / curve.width) == len(bins) // 3:
            expected.add(loss, lag, math.nan)
    third = bins[len(bins) // 3]
    assert (third.gradients, third.losses, third.lag, third.max_lag) == (
        expected.gradients,
        expected.losses,
        expected.lag,
        expected.max_lag,
    )


def test_the_rate_falls_without_gradients_and_is_zero_after_a_crash() -> None:
    view = view_of(incident_entry(0, 0, "joined"), *(gradient_entry(k / 10, 0, k) for k in range(50)))
    assert view.gradients_per_second(4.9) == pytest.approx(10)
    assert view.gradients_per_second(4.95) == pytest.approx(10)  # no gradient is overdue yet
    assert view.gradients_per_second(30) < 2
    view.take(incident_entry(5.0, 0, "crashed", 1))
    assert (view.gradients_per_second(5.0), view.alive, view.crashes) == (0, [], 1)
    view.take(incident_entry(6.0, 0, "joined"))
    assert view.alive == [0]
    assert view.gradients_per_second(6.0) == 0  # gradients of its previous incarnation do not count


def test_the_view_of_a_long_run_has_a_bounded_size() -> None:
    view = View()
    for k in range(3000):
        view.take(incident_entry(k, k % 40, "joined"))
        view.take(gradient_entry(k, k % 40, k))
        view.take(incident_entry(k + 0.5, k % 40, "crashed"))
        view.take(as_read(Evaluation(k, k, {"accuracy": k / 3000})))
    assert len(view.incidents) == INCIDENTS
    assert len(view.evaluations) <= EVALUATIONS
    assert view.evaluations[-1][1] == 2999
    text = json.dumps(page_data(view, RunStatus({"seconds": 3000}), "run"))
    assert len(text) < 250_000
    assert list(json.loads(text)["curves"]) == ["all"]  # too many workers to show each one
    page = page_data(view_of(*(gradient_entry(1, n) for n in range(WORKER_CURVES))), RunStatus(), "run")
    assert len(page["curves"]) == 1 + WORKER_CURVES


def test_the_data_of_the_page_is_valid_json() -> None:
    view = view_of(gradient_entry(1.0, loss=math.nan, gap=math.nan), gradient_entry(2.0, loss=math.inf, gap=math.nan))
    data = page_data(view, RunStatus({"seconds": 2.0, "total": 10}), "run")
    json.dumps(data, allow_nan=False)
    assert (data["loss"], data["workers"][0]["gap"]) == (None, None)


def view_of_trace(trace: ob.Trace) -> View:
    return view_of(*(as_read(entry) for entry in (trace.header, *trace.entries())))


def test_the_page_and_the_metrics_have_the_work_of_the_trace() -> None:
    trace = in_rounds((0.01, 0.03))
    view = view_of_trace(trace)
    assert view.throughput.figures() == trace.throughput().figures()
    data = page_data(view, RunStatus(), "/run")
    assert (data["optimizer"], data["method"]) == ("Adadelta(lr=1.0)", "Automatic(rule=Adadelta(lr=1.0))")
    assert (data["result"], data["gain"], list(data["work"])) == (
        "/run/model.pt",
        2.0,
        ["throughput", "waiting", "gain"],
    )
    assert [worker["waiting"] for worker in data["workers"]] == pytest.approx([0.23, 0.23], abs=0.01)
    text = metrics(view, RunStatus())
    assert all(f"\noffbeat_{name}" in text for name in ("relative_work 1.0", "gain 2.0", 'worker_waiting{worker="1"}'))


def test_the_page_has_the_names_of_the_machines() -> None:
    status = RunStatus({"machines": [{"name": "desk", "first": 0, "workers": 2}]})
    data = page_data(view_of_trace(in_rounds((0.1, 0.3))), status, "run")
    assert data["names"] == {"0": "desk/0", "1": "desk/1"}
    assert "desk/1: " in data["work"]["waiting"][1]


def test_the_rate_of_a_worker_with_long_rounds_is_steady() -> None:
    """Each message has 90 gradients with the same time."""
    view = view_of_trace(in_rounds((0.01,)))
    assert view.gradients_per_second(view.seconds) == pytest.approx(90 / 1.2)
    rates = page_data(view, RunStatus(), "run")["curves"]["0"]["rate"]
    assert all(rate == 90 / 1.2 for rate in rates[len(rates) // 2 : 3 * len(rates) // 4])


def test_the_gradients_of_a_message_are_laid_out_backwards_from_its_arrival() -> None:
    timeline = Timeline()
    for compute, waited in ((10.0, 20.5), (30.0, 0.0), (math.nan, math.nan)):
        timeline.add(200.0, 7, compute, waited)
    expected = [None] * 139 + [1.0] * 21 + [0.0] * 40 + [None]
    assert (timeline.width, timeline.shares(), timeline.shares()) == (1.0, {7: expected}, {7: expected})
    timeline.add(1e6, 7, 100.0, 300.0)
    shares = timeline.shares()[7]
    assert len(shares) <= BINS
    assert [share for share in shares if share is not None] == pytest.approx([20.5 / 60.5, 0.75])


# the state of a run


def test_the_phase_of_a_run_follows_from_its_files(tmp_path: Path) -> None:
    assert RunStatus.read(tmp_path).phase == "starting"
    write(tmp_path, {"seconds": 3.0, "ending": "", "over": False, "total": 10})
    status = RunStatus.read(tmp_path)
    assert (status.phase, status.total) == ("running", 10)
    assert [RunStatus(status.content, age=age).seconds for age in (0.0, 2.0, 1e6)] == [3.0, 5.0, 3.0 + STALE]
    assert RunStatus(status.content | {"ending": "writing the model"}).phase == "ending: writing the model"
    assert RunStatus(status.content, age=STALE + 5).phase.startswith("silent: no status from the server for 15 s")
    assert RunStatus(status.content | {"over": True}, age=1e6).phase == "over"
    (tmp_path / "status.json").write_text("{")
    assert RunStatus.read(tmp_path).phase == "starting"
    (tmp_path / "trace.jsonl").touch()
    assert RunStatus.read(tmp_path).over  # a simulation, whose trace is written at its end


def test_the_time_left_follows_from_the_rate_and_the_minibatches() -> None:
    view = view_of(incident_entry(0, 0, "joined"), *(gradient_entry(k / 10, 0, k) for k in range(50)))
    status = {"seconds": 4.9, "total": 250, "minibatches": 50}
    assert time_left(view, RunStatus(status)) == pytest.approx(20)
    assert time_left(view, RunStatus(status | {"minibatches": 100})) == pytest.approx(7.5)  # two for each gradient
    assert math.isnan(time_left(view, RunStatus(status | {"total": None})))
    assert math.isnan(time_left(view, RunStatus(status | {"over": True})))


def test_a_folder_without_a_run_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=r"holds no run: it has no trace\.jsonl; give the folder that"):
        check(tmp_path)
    with pytest.raises(ValueError, match="it does not exist"):
        check(tmp_path / "nowhere")
    (tmp_path / "logs").mkdir()
    check(tmp_path)


def test_watching_does_not_import_torch() -> None:
    code = "import sys, offbeat.watch.watcher; sys.exit('torch' in sys.modules)"
    package_only = "import sys, offbeat; sys.exit('torch' in sys.modules)"
    if subprocess.run([sys.executable, "-c", package_only], timeout=300).returncode:
        pytest.skip("the package itself imports torch")
    subprocess.run([sys.executable, "-c", code], timeout=300, check=True)


# metrics


def test_prometheus_can_read_the_metrics() -> None:
    view = view_of(
        incident_entry(0, 0, "joined"),
        incident_entry(0, 1, "joined"),
        *(gradient_entry(k / 10, k % 2, k // 2, loss=0.25) for k in range(40)),
        incident_entry(4.0, 1, "crashed"),
        incident_entry(4.1, 1, "joined"),
        as_read(Evaluation(4.0, 40, {'top-"1"\\': 0.5, "bad": math.nan})),
    )
    families = {
        family.name: family for family in text_string_to_metric_families(metrics(view, RunStatus({"seconds": 4.1})))
    }
    value = {(s.name, *s.labels.values()): s.value for family in families.values() for s in family.samples}
    assert value["offbeat_gradients_total",] == 40
    assert value["offbeat_loss",] == 0.25
    assert value["offbeat_workers_alive",] == 2
    assert value["offbeat_worker_restarts_total", "1"] == value["offbeat_worker_crashes_total", "1"] == 1
    assert value["offbeat_worker_gradients_total", "0"] == 20
    assert value["offbeat_worker_sent_bytes_total", "0"] == 160
    assert (value["offbeat_worker_lag", "1"], value["offbeat_worker_gap", "1"]) == (1, 0.5)
    assert value["offbeat_evaluation", 'top-"1"\\'] == 0.5
    assert value["offbeat_run_over",] == 0
    assert value["offbeat_gradients_per_second",] == pytest.approx(view.gradients_per_second(4.0))
    assert families["offbeat_gradients"].type == "counter"
    assert families["offbeat_worker_gap"].type == "gauge"
    assert all(family.documentation.endswith(".") for family in families.values())


# access


class WatchThread:
    """A thread that watches a folder and serves its page."""

    def __init__(self, folder: Path, page: str = "0", token: str = "") -> None:
        listener = web.listen(page)
        self.port, self.is_encrypted = listener.getsockname()[1], bool(token)
        self.watcher, self.over = Watcher(folder, listener, token), threading.Event()
        self.thread = threading.Thread(target=self.watcher.run, args=(lambda: not self.over.is_set(),))
        self.thread.start()

    def get(self, path: str = "/state", **headers: str) -> tuple[int, str, dict[str, str]]:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=30)
        if self.is_encrypted:
            connection = HTTPSConnection("127.0.0.1", self.port, timeout=30, context=tls_context(False))
        connection.request("GET", path, headers=headers)
        response = connection.getresponse()
        text = response.read().decode()
        connection.close()
        return response.status, text, dict(response.getheaders())


@pytest.fixture
def watch(tmp_path: Path) -> Iterator[Callable[..., WatchThread]]:
    watchers: list[WatchThread] = []

    def serve(*args: str) -> WatchThread:
        watchers.append(WatchThread(tmp_path, *args))
        return watchers[-1]

    yield serve
    for watcher in watchers:
        watcher.over.set()
        watcher.thread.join(120)
        assert not watcher.thread.is_alive()


def test_the_page_follows_a_run_even_if_its_trace_is_cut(watch: Callable[..., WatchThread], tmp_path: Path) -> None:
    (tmp_path / "logs").mkdir()
    run = watch()
    assert json.loads(run.get()[1])["phase"] == "starting"
    lines = [line({"method": "ASGD()"}), line(Incident(0.0, 0, "joined")), line(gradient_entry(1.0))]
    (tmp_path / "trace.jsonl").write_text("\n".join(lines) + "\n")
    write(tmp_path, {"seconds": 1.0, "ending": "", "launched": 2, "over": False, "total": 9, "minibatches": 1})
    (tmp_path / "logs" / "launch.log").write_text("10:00:00 worker 1 was killed\n")

    def page_has(**expected: Any) -> bool:
        data = json.loads(run.get()[1])
        return all(data[name] == value for name, value in expected.items())

    wait_until(lambda: page_has(gradients=1, method="ASGD()", alive=1, launched=2, total=9), "the first gradient")
    wait_until(lambda: page_has(log=["10:00:00 worker 1 was killed"]), "the message of the launcher")
    with open(tmp_path / "trace.jsonl", "a") as file:
        file.write(line(gradient_entry(2.0, 0, 1)) + "\n" + line(Incident(2.5, 0, "crashed", 1)) + "\n")
    wait_until(lambda: page_has(gradients=2, alive=0, crashes=1), "the crash")
    (tmp_path / "trace.jsonl").write_text("\n".join([*lines[:2], line(gradient_entry(1.5))]) + "\n")
    wait_until(lambda: page_has(gradients=1, alive=1, crashes=0), "the restarted trace")
    write(tmp_path, {"seconds": 1.0, "over": True})
    wait_until(lambda: page_has(phase="over", over=True), "the end of the run")


def test_the_local_page_needs_no_token_but_a_local_host_name(watch: Callable[..., WatchThread]) -> None:
    """Otherwise another website could point its own host name to this address and read the page."""
    run = watch()
    status, text, headers = run.get("/")
    assert (status, text) == (200, web.page())
    assert headers["Content-Security-Policy"].startswith("default-src 'none'; script-src 'sha256-")
    assert run.get("/metrics")[2]["Content-Type"] == "text/plain; version=0.0.4; charset=utf-8"
    assert run.get("/state", Host="localhost:9999")[0] == 200  # a forwarded port
    status, text, _ = run.get("/state", Host="evil.example")
    assert (status, text) == (403, f"403: this page is open to this machine only, at http://127.0.0.1:{run.port}/\n")


@pytest.mark.parametrize("path", ["/trace.jsonl", "/../../etc/passwd", "/%2e%2e/secret", "/page.html", "/state/"])
def test_other_paths_and_files_are_not_served(watch: Callable[..., WatchThread], path: str) -> None:
    assert watch().get(path)[0] == 404


def test_other_machines_must_send_the_token_once(watch: Callable[..., WatchThread]) -> None:
    run = watch("0.0.0.0:0", TOKEN)
    for path in ("/", "/state", "/metrics", "/nothing", "/state?token=wrong", "/state?token="):
        status, text, headers = run.get(path)
        assert (status, "add ?token=" in text, "Set-Cookie" in headers) == (403, True, False), path
    status, _, headers = run.get(f"/?token={TOKEN.replace(' ', '%20')}")
    assert (status, headers["Location"]) == (303, "/")
    cookie, *rest = headers["Set-Cookie"].split("; ")
    assert TOKEN not in cookie
    assert {"HttpOnly", "SameSite=Strict"} <= set(rest)
    assert run.get("/state", Cookie=f"other=1; {cookie}")[0] == 200
    assert run.get("/state", Cookie=cookie[:-1])[0] == 403
    assert run.get("/metrics", Authorization=f"Bearer {TOKEN}")[0] == 200
    assert run.get("/metrics", Authorization="Bearer wrong")[0] == 403
    assert run.get("/metrics", Authorization=f"Basic {TOKEN}")[0] == 403
    run.is_encrypted = False
    assert run.get("/metrics", Authorization=f"Bearer {TOKEN}")[:2] == (
        403,
        "403: this page is encrypted: begin its address with https://\n",
    )


def test_a_page_has_its_own_token_which_no_message_has(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OFFBEAT_TOKEN", TOKEN)
    with web.listen("0.0.0.0:0") as public, web.listen("0") as local:
        token, directions = web.page_token(public, tmp_path), web.directions(public, tmp_path)
        assert web.page_token(local, tmp_path) == ""
    assert token == (tmp_path / "page-token").read_text().strip() != TOKEN
    assert (directions[:8], token in directions, "page-token" in directions) == ("https://", False, True)


def test_invalid_addresses_are_refused() -> None:
    for address in ("", "web", "70000", ":80", "a:b:80", "-1"):
        with pytest.raises(ValueError, match="must be a port, such as 8000"):
            web.address(address)
    assert web.address("[::1]:80") == ("[::1]", 80)
    with contextlib.closing(web.listen("0")) as listener, pytest.raises(ValueError, match="choose another port"):
        web.listen(str(listener.getsockname()[1]))


def test_connections_without_a_request_are_closed(
    watch: Callable[..., WatchThread], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even clients that send a byte now and then. The number of connections is limited, too."""
    monkeypatch.setattr(web, "PATIENCE", 1.0)
    run = watch()
    connections = [socket.create_connection(("127.0.0.1", run.port), 30) for _ in range(web.AT_ONCE + 5)]
    over = threading.Event()

    def send_slowly() -> None:
        with contextlib.suppress(OSError):
            while not over.wait(0.1):
                connections[0].sendall(b"G")

    thread = threading.Thread(target=send_slowly)
    thread.start()
    try:
        for connection in connections:
            with contextlib.suppress(ConnectionError):
                assert connection.recv(100) == b""
        assert run.get()[0] == 200
    finally:
        over.set()
        join_thread(thread)
        for connection in connections:
            connection.close()


def test_other_http_methods_are_refused(watch: Callable[..., WatchThread]) -> None:
    request = urllib.request.Request(f"http://127.0.0.1:{watch().port}/state", data=b"x", method="POST")
    with pytest.raises(urllib.error.HTTPError) as error:
        urllib.request.urlopen(request, timeout=30)
    assert error.value.code == 501
    error.value.close()


def test_an_error_in_the_data_of_the_page_is_logged_once(
    watch: Callable[..., WatchThread], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The page itself would only show that it has no connection."""

    def fail(*args: object) -> None:
        raise KeyError("gap")

    run = watch()
    monkeypatch.setattr("offbeat.watch.watcher.page_data", fail)
    for _ in range(2):
        with pytest.raises(RemoteDisconnected):
            run.get()
    assert caplog.text.count("the page has no data (KeyError('gap'))") == 1


def test_many_viewers_share_the_same_data(
    watch: Callable[..., WatchThread], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = watch()
    (tmp_path / "trace.jsonl").write_text(line({"method": "ASGD()"}) + "\n" + line(gradient_entry(1.0)) + "\n")
    wait_until(lambda: json.loads(run.get()[1])["gradients"], "the gradient")
    made = list[object]()
    monkeypatch.setattr("offbeat.watch.watcher.page_data", lambda *args: made.append(args) or len(made))
    for reused, texts in ((-1.0, ["1", "2", "3"]), (math.inf, ["3", "3", "3"])):
        monkeypatch.setattr("offbeat.watch.watcher.REUSED", reused)
        assert [run.get()[1] for _ in range(3)] == texts
