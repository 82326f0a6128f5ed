"""Report pages: one file that loads nothing else, equal when drawn again, and available for every result of a run."""

import base64
import csv
import html
import json
import math
import re
from dataclasses import replace
from html.parser import HTMLParser
from pathlib import Path

import pytest
from matplotlib.figure import Figure

import offbeat as ob
from offbeat.experiment import Comparison, Grid, compare
from offbeat.experiment.summaries import entries
from offbeat.report import COLOURS, DASHES, Single, comparison_pictures, load, page
from offbeat.report.drawing import spread_ticks, step_seconds
from offbeat.report.run_pictures import method_figures
from offbeat.tasks import Digits, Quadratic
from tests.support.cases import matrix_except
from tests.support.traces import in_rounds

PNG = b"\x89PNG\r\n\x1a\n"


@pytest.fixture(scope="module")
def comparison() -> Comparison:
    methods = ("asgd", "gem(kappa=2.0)", "d-psgd", "asgd(lr=1e40)")
    return compare(Grid(methods, Digits(hidden=4), workers=(1, 4), seeds=(0, 1), gradients=24), jobs=1)


def simulated(method: ob.Method, gradients: int = 60, **summary: str) -> Single:
    events = (ob.Crash(1, 3.0), ob.Join(1, 5.0))
    run = ob.simulate(method, Digits(hidden=4), ob.Cluster(3, events=events), gradients=gradients, evaluate_every=20)
    return Single(
        run.trace, {"figures": run.summary(), "failure": "", "message": "", "command": "offbeat <x>", **summary}
    )


def pictures(text: str) -> list[bytes]:
    return [base64.b64decode(data) for data in re.findall(r"data:image/png;base64,([^\"]+)", text)]


class PageParser(HTMLParser):
    """Collects all addresses that a browser would load, and checks that tags are closed in order."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.addresses: list[str] = []
        self.open: list[str] = []
        self.feed(text)
        self.close()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag not in ("meta", "img", "source"):
            self.open.append(tag)
        self.addresses += [v or "" for k, v in attrs if k in ("src", "srcset", "href", "action", "data", "poster")]

    def handle_endtag(self, tag: str) -> None:
        assert self.open.pop() == tag


def check_page(path: Path) -> str:
    """Check that a page is well-formed and loads nothing else, and return its text."""
    text = path.read_text()
    parser = PageParser(text)
    assert parser.open == []
    assert all(address.startswith("data:image/png;base64,") for address in parser.addresses)
    assert "://" not in re.sub(r"base64,[^\"]+", "", text)
    assert "url(" not in text
    assert "prefers-color-scheme: dark" in text
    return text


def test_the_page_of_a_comparison_is_complete_and_can_be_drawn_again(comparison: Comparison, tmp_path: Path) -> None:
    text = check_page(page(comparison, tmp_path))
    comparison.write(tmp_path)
    assert page(load(tmp_path), tmp_path).read_text() == text
    files = {path.name: path.read_bytes() for path in tmp_path.glob("*.png")}
    assert files.keys() == {"accuracy-over-workers.png", "accuracy-over-time.png", "loss.png", "staleness.png"}
    assert {path.stem for path in tmp_path.glob("*.svg")} == {Path(name).stem for name in files}
    table, curves = ([*csv.DictReader((tmp_path / f"{n}.csv").read_text().splitlines())] for n in ("table", "curves"))
    first, *_, diverged = comparison.rows()
    assert (float(table[0]["loss"]), float(table[0]["loss_spread"])) == (first.mean["loss"], first.spread["loss"])
    assert (table[-1]["method"], table[-1]["loss"], table[-1]["failed"]) == (
        diverged.label,
        "",
        comparison.table()[-1][-1],
    )
    drawn = [(float(one["seconds"]), float(one["value"])) for one in curves if one["metric"] == "accuracy"]
    assert drawn == [(e.seconds, e.figures["accuracy"]) for cell in comparison.cells for e in cell.trace.evaluations]
    embedded = pictures(text)
    assert all(picture.startswith(PNG) for picture in embedded)
    assert sorted(embedded) == sorted(files.values())
    plain = html.unescape(re.sub(r"<[^>]+>", "\n", text))
    for line in comparison.table():
        for cell in line:
            assert cell in plain
    header = comparison.header
    for fact in (header["task"], header["speed"], *header["methods"].values(), f"torch {header['versions']['torch']}"):
        assert fact in plain
    failed = next(cell for cell in comparison.cells if cell.failure)
    assert failed.message in plain


def test_the_page_of_a_run_shows_its_command_and_unofficial_data(tmp_path: Path) -> None:
    run = simulated(ob.methods.ASGD())
    run.trace.header["provenance"] = {"digits": "official", "extra": "differs: sha256 <1>"}
    text = check_page(page(run, tmp_path))
    assert "offbeat &lt;x&gt;" in text
    assert "Not the official data: extra differs: sha256 &lt;1&gt;." in text
    assert "digits official" not in text
    assert len(pictures(text)) == 3  # this method measures no figures of its own


def test_the_page_of_a_run_has_the_figures_of_its_method(tmp_path: Path) -> None:
    run = simulated(ob.methods.GEM())
    text = check_page(page(run, tmp_path))
    assert {path.stem for path in tmp_path.glob("*.png")} == {"loss", "workers", "staleness", "method"}
    assert "1 crash, 1 restart" in text
    for name, value in entries(run.summary["figures"], run.trace):
        assert f"<td>{name}</td><td>{value}</td>" in text


def table_of(text: str) -> dict[str, str]:
    """The facts and figures on a page, by name."""
    text = text.partition("<h2>Workers</h2>")[0]
    pairs = re.findall(r"<dt>(.*?)</dt><dd>(.*?)</dd>", text) + re.findall(r"<tr><td>(.*?)</td><td>(.*?)</td>", text)
    return {name: html.unescape(value) for name, value in pairs}


def test_a_page_shows_only_what_was_measured(tmp_path: Path) -> None:
    """No row is empty, and none shows 0 for a figure that such a run cannot have."""
    server, peers = simulated(ob.methods.ASGD()), simulated(ob.methods.DPSGD())
    table = table_of(check_page(page(server, tmp_path)))
    assert {
        "method",
        "task",
        "cluster",
        "gradients",
        "seed",
        "incidents",
        "crashes",
        "train loss",
        "mean lag",
    } <= table.keys()
    assert not {"mean consensus", "lost messages", "problem"} & table.keys()
    assert "mean consensus" in table_of(check_page(page(peers, tmp_path)))
    assert all(table.values())
    assert not any("_" in name for name in table)


def test_the_title_of_a_scripts_run_is_made_of_the_known_facts(tmp_path: Path) -> None:
    """Its trace has no task, cluster or number of gradients, and no losses if the script does not pass them."""
    trace = ob.Trace({"engine": "runtime", "method": "DanaZero(lr=0.05)", "problem": "", "gradients": None})
    for k in range(40):
        trace.add(ob.Event(k / 10, k % 3, k // 3, 2, math.nan, math.nan, math.nan, 0.1))
    figures = {"train_loss": math.nan, "mean_lag": 2.0, "mean_gap": math.nan, "mean_consensus": 0.0, "crashes": 0.0}
    text = check_page(page(Single(trace, {"figures": figures, "failure": "", "message": "", "command": ""}), tmp_path))
    assert "<h1>DanaZero on 3 workers</h1>" in text
    assert {path.stem for path in tmp_path.glob("*.png")} == {"workers", "staleness"}
    assert "replica.step(loss)" in text
    table = table_of(text)
    assert table == {
        "method": "DanaZero(lr=0.05)",
        "workers": "3",
        "gradients": "40 by all workers together",
        "mean lag": "2",
    }
    trace.header["messages"] = "gossip"  # peers that gossip do not measure lag
    text = check_page(page(Single(trace, {**EMPTY_SUMMARY, "figures": figures}), tmp_path))
    assert "mean lag" not in table_of(text)
    assert "How stale" not in text
    del trace.header["method"], trace.header["problem"]
    assert "<h1>A run on 3 workers</h1>" in check_page(
        page(Single(trace, {**EMPTY_SUMMARY, "figures": figures}), tmp_path)
    )


EMPTY_SUMMARY = {"figures": {}, "failure": "", "message": "", "command": ""}


def test_the_page_of_a_script_begins_with_its_optimizer_result_and_gain(tmp_path: Path) -> None:
    trace = in_rounds((0.1, 0.1, 0.1, 0.3))
    for what in ("left", "joined", "left"):
        for worker in range(4):
            trace.note(ob.trace.Incident(99.0, worker, what))
    trace.note(ob.trace.Notice(9.0, 90, "choice", "this link leaves no gain"))
    (tmp_path / "model.pt").touch()
    text = check_page(page(Single(trace, EMPTY_SUMMARY), tmp_path))
    order = ["Adadelta on 4 workers</h1>", "Adadelta(lr=1.0)", str(tmp_path / "model.pt"), "leaves no gain"]
    order += ["throughput</small> 2.6 times", "waiting</small> 23 %", "gain</small> 2.0", "Loss over time", "When each"]
    places = [text.index(part) for part in order]
    assert places == sorted(places)
    table = table_of(text)
    assert (table["method"], table["workers"]) == ("Automatic(rule=Adadelta(lr=1.0))", "4")
    assert "incidents" not in table
    assert "replica.step(loss)" not in text
    assert "<tr><td>3</td><td>30</td><td>0.3</td><td>24 %</td></tr>" in text


def test_the_page_of_a_run_with_an_invitation_names_its_machines(tmp_path: Path) -> None:
    machines = [{"name": "desk", "first": 0, "workers": 1}, {"name": "laptop", "first": 1, "workers": 1}]
    (tmp_path / "status.json").write_text(json.dumps({"machines": machines}))
    text = check_page(page(Single(in_rounds((0.1, 0.3)), EMPTY_SUMMARY), tmp_path))
    assert "<tr><td>laptop</td><td>30</td>" in text
    assert "desk: 23" in text
    assert not re.search(r"worker \d", text)
    assert "device</th>" not in text


def test_the_page_of_a_real_run_has_the_device_of_each_worker(tmp_path: Path) -> None:
    (tmp_path / "status.json").write_text(json.dumps({"devices": {"0": "cuda:0, RTX 4070", "1": "cpu"}}))
    text = check_page(page(Single(in_rounds((0.1, 0.3)), EMPTY_SUMMARY), tmp_path))
    assert re.findall(r"<td>([^<]*)</td></tr>", text) == ["cuda:0, RTX 4070", "cpu"]


def test_the_figures_of_the_automatic_mode_have_titles_in_words() -> None:
    trace = ob.simulate(ob.Automatic(ob.SGD(0.01)), Quadratic(), ob.Cluster(2), gradients=200).trace
    for overdue in (1.0, math.nan, math.nan, math.nan) * 500:
        trace.add(trace[-1]._replace(extra={"overdue": overdue, "lr": 0.1}))
    names = sorted(trace[0].extra)
    panels = {axes.get_title("left") or axes.get_title(): axes for axes in method_figures(trace, names).axes}
    assert panels.keys() & names == {"gain"}
    assert panels["share of steps during an exchange"].lines[0].get_ydata()[-1] == pytest.approx(0.25, abs=0.02)


@pytest.mark.parametrize("workers", [1, 100])
def test_pictures_are_not_enlarged_and_fit_a_screen(workers: int, tmp_path: Path) -> None:
    text = check_page(page(Single(in_rounds((0.3,) * workers), EMPTY_SUMMARY), tmp_path))
    for image, width in zip(pictures(text), re.findall(r'" width="(\d+)"', text), strict=True):
        assert int.from_bytes(image[16:20]) == 2 * int(width)
        assert int.from_bytes(image[20:24]) <= 2 * 500


def test_a_timing_only_simulation_has_no_loss(tmp_path: Path) -> None:
    run = ob.simulate(ob.methods.ASGD(), ob.tasks.TimeOnly(1000), ob.Cluster(3), gradients=30)
    text = check_page(page(Single(run.trace, {**EMPTY_SUMMARY, "figures": run.summary()}), tmp_path))
    assert {path.stem for path in tmp_path.glob("*.png")} == {"workers", "staleness"}
    assert "replica.step(loss)" not in text
    table = table_of(text)
    assert not {"train loss", "mean gap", "mean consensus"} & table.keys()
    assert {"mean lag", "gradients per second"} <= table.keys()
    grid = Grid(("asgd", "all-reduce"), ob.tasks.TimeOnly(1000), workers=(1, 2), seeds=(0,), gradients=30)
    comparison = compare(grid, jobs=1)
    assert comparison.table()[0] == ["method", "workers", "lag", "seconds", "throughput"]
    folder = tmp_path / "compared"
    assert "Gradients per second over the number of workers" in check_page(page(comparison, folder))
    assert {path.stem for path in folder.glob("*.png")} == {"speed-over-workers", "staleness"}


def test_losses_of_only_some_steps_are_drawn(tmp_path: Path) -> None:
    trace = ob.Trace({"engine": "runtime", "method": "ASGD()"})
    for k in range(40):
        trace.add(ob.Event(k / 10, 0, k, 0, 0.0, math.nan, 1.0 / (k + 1) if k % 4 == 3 else math.nan, 0.1))
    check_page(page(Single(trace, EMPTY_SUMMARY), tmp_path))
    assert {path.stem for path in tmp_path.glob("*.png")} == {"loss", "workers", "staleness"}


def test_names_are_not_drawn_as_formulas(comparison: Comparison, tmp_path: Path) -> None:
    """Users choose labels of methods and names of figures, and matplotlib reads text between dollar signs as TeX."""
    label = r"mine $\foo$ and $x"
    asgd, *others = comparison.header["methods"].items()
    header = comparison.header | {"methods": {label: asgd[1], **dict(others)}}
    cells = [replace(c, key=c.key._replace(label=label)) if c.key.label == asgd[0] else c for c in comparison.cells]
    assert r"mine $\foo$ and $x" in check_page(page(Comparison(header, cells), tmp_path))
    trace = ob.Trace({"method": "ASGD()", "problem": "P()"})
    trace.add(ob.Event(0.0, 0, 0, 0, 0.1, 0.2, 0.3, extra={r"$\foo$": 1.0}))
    trace.note(ob.trace.Evaluation(0.0, 1, {r"$\bar$": 1.0}))
    check_page(page(Single(trace, EMPTY_SUMMARY), tmp_path))


def test_the_page_of_a_truncated_trace_has_a_note(tmp_path: Path) -> None:
    run = simulated(ob.methods.ASGD())
    run.trace.write(tmp_path / "trace.jsonl")
    (tmp_path / "summary.json").write_text(json.dumps(EMPTY_SUMMARY))
    text = (tmp_path / "trace.jsonl").read_text()
    (tmp_path / "trace.jsonl").write_text(text[:-9])
    with pytest.warns(UserWarning, match="is cut"):
        result = load(tmp_path)
    assert "is cut, as after a power cut" in html.unescape(check_page(page(result, tmp_path)))


def test_a_written_comparison_is_valid_json(comparison: Comparison, tmp_path: Path) -> None:
    """``NaN``, which a diverged run may leave, is not valid JSON."""
    comparison.cells[0].figures["odd"] = math.nan
    comparison.write(tmp_path)
    del comparison.cells[0].figures["odd"]

    def refuse(text: str) -> None:
        raise AssertionError(f"{text} is not valid JSON")

    json.loads((tmp_path / "comparison.json").read_text(), parse_constant=refuse)
    loaded = load(tmp_path)
    assert isinstance(loaded, Comparison)
    assert math.isnan(loaded.cells[0].figures["odd"])


@pytest.mark.parametrize("name", Comparison._NEEDED)
def test_the_error_for_an_incomplete_header_names_the_missing_part(
    comparison: Comparison, tmp_path: Path, name: str
) -> None:
    header = {key: value for key, value in comparison.header.items() if key != name}
    Comparison(header, []).write(tmp_path)
    with pytest.raises(ValueError, match=rf"comparison\.json was not written by .*its header has no {name}"):
        load(tmp_path)


def test_a_diverged_run_has_a_page(tmp_path: Path) -> None:
    with pytest.raises(ob.Diverged) as error:
        ob.simulate(ob.methods.ASGD(lr=5.0), Quadratic(), ob.Cluster(2), gradients=2000, evaluate_every=5)
    run = Single(error.value.trace, {"figures": {}, "failure": "Diverged", "message": "it <blew> up", "command": ""})
    assert "it &lt;blew&gt; up" in check_page(page(run, tmp_path))


def test_a_run_without_a_single_event_has_a_page(tmp_path: Path) -> None:
    run = simulated(ob.methods.ASGD(), message="interrupted")
    empty = Single(ob.Trace(run.trace.header), {**run.summary, "figures": {}})
    assert pictures(check_page(page(empty, tmp_path))) == []


@pytest.mark.parametrize("figures", matrix_except([{}, {"score": -1.0}, {"accuracy": 1.0, "loss": math.inf}], {}))
def test_a_comparison_with_any_figures_has_a_page(
    tmp_path: Path, figures: dict[str, float], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A task may have no accuracy, no loss or no figures at all, and a value may be at the end of its scale."""
    monkeypatch.setattr(Quadratic, "evaluate", lambda self, x: dict(figures))
    check_page(page(compare(Grid(("gem",), Quadratic(), workers=(2,), seeds=(0, 1), gradients=20), jobs=1), tmp_path))


def test_an_interrupted_comparison_has_a_page(comparison: Comparison, tmp_path: Path) -> None:
    text = check_page(page(Comparison(comparison.header, comparison.cells[:1]), tmp_path))
    assert "15 runs are missing" in text


def test_many_methods_look_different(comparison: Comparison) -> None:
    assert len(set(COLOURS)) * len(DASHES) >= 20


def test_a_run_without_a_summary_is_read_from_its_trace(tmp_path: Path) -> None:
    """`offbeat server` writes none, and neither does a launch that was killed."""
    trace = ob.simulate(ob.methods.ASGD(), Quadratic(), ob.Cluster(2), gradients=9).trace
    (tmp_path / "shard-0").mkdir()
    trace.write(tmp_path / "shard-0" / "trace.jsonl")
    assert load(tmp_path) == Single(trace, EMPTY_SUMMARY)


@pytest.mark.parametrize("content", ["", "{}", "[1]", json.dumps({"figures": {}, "failure": ""})])
def test_the_error_for_a_damaged_summary_names_it(tmp_path: Path, content: str) -> None:
    (tmp_path / "summary.json").write_text(content)
    with pytest.raises(ValueError, match=r"summary\.json was not written by `offbeat simulate`"):
        load(tmp_path)


def test_the_error_for_a_folder_without_results_names_it(tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=rf"{tmp_path} has neither comparison\.json nor trace\.jsonl: give the folder"):
        load(tmp_path)


@pytest.mark.parametrize(("low", "high"), [(2.1, 4.9), (1.0, 1.4), (0.2, 300.0), (5.0, 5.1)])
def test_a_logarithmic_axis_of_any_range_has_one_to_six_ticks(low: float, high: float) -> None:
    axes = Figure().add_subplot()
    axes.set_xlim(low, high)
    spread_ticks(axes, whole=False)
    ticks = axes.xaxis.get_major_locator()()
    assert 1 <= len(ticks) <= 6
    assert all(low <= tick <= high for tick in ticks)


def test_a_comparison_may_have_cells_without_the_figures_of_work(comparison: Comparison) -> None:
    """An earlier release has computed some of them."""
    first, second, *others = comparison.cells
    earlier = replace(second, figures={n: v for n, v in second.figures.items() if n != "relative_work"})
    assert "relative_work" in comparison.rows()[0].mean
    assert Comparison(comparison.header, [first, earlier, *others]).table() == comparison.table()


def test_points_stand_at_their_workers_and_a_collapse_has_a_cross() -> None:
    result = compare(Grid(("asgd", "gem"), Quadratic(), workers=(1, 2), seeds=(0,), gradients=8), jobs=1)
    *others, last = result.cells
    result = replace(result, cells=[*others, replace(last, figures=last.figures | {"failed": 1.0})])
    lines = comparison_pictures.over_workers(result, "loss").axes[0].lines
    assert {float(x) for line in lines for x in line.get_xdata()} == {0, 1}
    assert [list(line.get_xdata()) for line in lines if line.get_marker() == "x"] == [[1]]


def test_a_page_names_functions_without_their_addresses(tmp_path: Path) -> None:
    trace = ob.Trace({"problem": f"Supervised(model={check_page!r}, loss={Path!r})"})
    text = page(Single(trace, {"figures": {}, "message": "", "command": ""}), tmp_path).read_text("utf-8")
    assert "Supervised(model=check_page, loss=Path)" in text


def test_the_steps_of_one_report_are_drawn_at_their_own_times() -> None:
    trace = ob.Trace({"engine": "runtime"})
    for worker in (0, 1):
        for step in range(3):
            trace.add(ob.Event(9.0, worker, step, 0, 0.0, 0.0, 1.0, compute=1.0 + worker))
    assert list(step_seconds(trace)) == [7, 8, 9, 5, 7, 9]
