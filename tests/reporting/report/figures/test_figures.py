"""The figures of a run as files for a paper."""

import csv
import re
from dataclasses import replace
from xml.etree import ElementTree

import matplotlib
import pytest
from PIL import Image
from typer.testing import CliRunner

from p2pftl.cli.figures import _list_figures
from p2pftl.core import events
from p2pftl.core.errors import UsageError
from p2pftl.experiments.runner.run_folder import RunFolder
from p2pftl.reporting.report.figures import Figure, list_figures
from p2pftl.reporting.report.figures.pairs import MatrixChart, NetworkChart
from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.report.pages.twins import tabulate_data
from p2pftl.reporting.results.finished_run import load_run
from tests.support.cases import slow
from tests.support.cli.app import app
from tests.support.reporting.department import write_department
from tests.support.reporting.devices import watched
from tests.support.reporting.figure_checks import (
    assert_every_chart_is_a_figure,
    assert_readable,
    read_rows,
)
from tests.support.reporting.run_reports import recorded
from tests.support.reporting.staged import save, staged
from tests.support.scanner.phantom_files import at
from tests.support.textbook import run_scenario, write_textbook_scenario

LABELS = ("true class", "predicted class", "share")


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    return save(tmp_path_factory.mktemp("run"), lost=True)


@pytest.fixture(scope="module")
def figures(run):
    return list_figures(run)


def read_texts(figure, folder):
    root = ElementTree.parse(figure.save(folder / "x.svg"))
    return [text.text.strip() for text in root.iterfind(".//{*}text")]


@pytest.mark.parametrize("metric", ["accuracy", "f1"])
def test_metric_curve_matches_scores_in_event_log(figures, tmp_path, metric):
    def collect(**options):
        return {
            (event.twin, event.round): event.metrics[metric]
            for event in staged(lost=True, **options)
            if isinstance(event, events.Scored) and event.split == "test"
        }

    rows = {
        (row["series"], int(row["round"])): float(row["value"])
        for row in read_rows(figures[metric], tmp_path)
    }
    assert {key: rows[key] for key in rows if "ct-" in key[0]} == pytest.approx(collect())
    alone = [value for (_, number), value in collect(exchange=False).items() if number == 12]
    assert rows["local-only baseline", 12] == pytest.approx(sum(alone) / len(alone))
    drawn = {line.get_label(): line for line in figures[metric].draw().axes[0].lines}
    assert drawn["mean of the twins"].get_xydata()[-1] == pytest.approx([12, rows["mean", 12]])


def test_figure_csv_tables_match_run_results(run, figures, tmp_path):
    summary = run_report.load_run(run).summary
    sent = read_rows(figures["traffic"], tmp_path)
    assert sum(int(row["delivered"]) + int(row["lost"]) for row in sent) == summary["bytes_sent"]
    true_clear = read_rows(figures["confusion"], tmp_path)[0]
    counts = [twin["test"]["confusion"][0][2] for twin in summary["twins"].values()]
    assert float(true_clear["nodule"]) == sum(counts) / len(counts), "an image counts once"
    for row in read_rows(figures["merge_weights"], tmp_path):
        assert sum(map(float, list(row.values())[1:])) == pytest.approx(1)
    periods = {tuple(row.values())[:4] for row in read_rows(figures["timeline"], tmp_path)}
    assert {("ct-03", "switched off", "70", "105"), ("ct-05", "process dead", "84", "92")} < periods


def read_timeline(folder, incidents):
    """Run FedAvg, and return the (start, end) of the timeline's bars by participant and kind."""
    training = {"seconds_per_sample": 1}
    run_scenario(write_textbook_scenario(folder, rounds=3, training=training, incidents=incidents))
    bars = {}
    for span in list_figures(folder / "run")["timeline"].chart.periods:
        bars.setdefault((span.participant, span.kind), []).append((span.start, span.end))
    return bars


@pytest.mark.slow
def test_timeline_ends_training_and_presence_when_a_participant_leaves(tmp_path):
    leaves = [
        {"kind": "leave", "twin": "ct-01", "at": 1},
        {"kind": "leave", "twin": "cloud", "at": 100},
    ]
    bars = read_timeline(tmp_path, leaves)
    assert bars["ct-01", "local training"] == [(0, 1)]
    assert bars["cloud", "present"] == [(0, 100)]


@pytest.mark.slow
def test_timeline_shows_an_absence_by_round(tmp_path):
    outage = {"kind": "outage", "twin": "ct-02", "at": 2, "until": 3, "unit": "rounds"}
    bars = read_timeline(tmp_path, [outage])
    first, second, _ = (end for _, end in bars["ct-02", "end of a round"])
    assert bars["ct-02", "absent"] == [(first, second)]
    assert ("ct-01", "absent") not in bars


def test_every_run_report_chart_is_exportable_as_figure(run, figures):
    assert_every_chart_is_a_figure(run_report.write_run_report(run).read_text("utf-8"), figures)


def record_labels(folder, classes, counts, own_classes=()):
    """Record a run whose twins have `counts` training images of `classes`."""
    planned, *rest = staged(twins=2, rounds=2)
    for twin in planned.facts["twins"].values():
        twin |= {"classes": own_classes, "labels": dict(zip(classes, counts, strict=True))}
    rest = [event for event in rest if not isinstance(event, events.Scored)]
    return recorded(folder, [replace(planned, classes=classes), *rest])


def read_data_table(folder):
    return next(csv.DictReader(tabulate_data(load_run(folder)).to_csv().splitlines()))


@pytest.mark.parametrize("classes", [("nothing", "nodule"), ("2", "10")])
def test_label_counts_match_class_names_when_classes_are_unsorted(tmp_path, classes):
    folder = record_labels(tmp_path, classes, (3, 431))
    bar = read_rows(list_figures(folder)["labels"], tmp_path)[0]
    assert [bar[name] for name in classes] == ["3", "431"]
    assert read_data_table(folder)[" / ".join(classes) + " "] == "3 / 431"


def test_label_counts_use_per_twin_class_names(tmp_path):
    classes = tuple(f"class {k}" for k in range(1, 12))
    folder = record_labels(tmp_path, classes, (5, 7, *[0] * 9), own_classes=("y", "x"))
    bar = read_rows(list_figures(folder)["labels"], tmp_path)[1]
    assert list(bar.values()) == ["ct-02", "5", "7"]
    assert read_data_table(folder)["classes"] == "y 5 / x 7"


@pytest.mark.slow
def test_scanner_monitor_charts_are_exportable_as_figures_with_dates(tmp_path):
    write_department(tmp_path, at(20), days=20)
    assert CliRunner().invoke(app, ["twin", "page", str(tmp_path)]).exit_code == 0
    figures = _list_figures(tmp_path)
    for file, twin in (("scanner-ge-1.html", "ge-1"), ("index.html", "")):
        assert_every_chart_is_a_figure(
            (tmp_path / "pages" / file).read_text("utf-8"), figures, twin
        )
    text = (tmp_path / "pages" / "phantoms.csv").read_text("utf-8-sig")
    table = csv.DictReader(text.splitlines())
    scans = [row for row in table if row["scanner"] == "ge-1" and "80 kV" in row["protocol"]]
    water = figures["ge-1/water_80_kV_STANDARD_5_mm_water_20_cm"]
    rows = [row for row in read_rows(water, tmp_path) if row["series"] == "value"]
    assert [float(row["value"]) for row in rows] == pytest.approx(
        [float(row["water_hu"]) for row in scans], abs=0.01
    )
    assert rows[0]["time"] == "2024-02-01 07:00"
    assert_readable(water)


@pytest.mark.parametrize("how", ["resume", "force"])
def test_rerun_deletes_generated_figures_but_keeps_user_files(tmp_path, how):
    run = save(tmp_path / "run", twins=2, rounds=2)
    for options in (["--format=csv"], ["--format=csv", "--only=ct-01/*"]):
        assert CliRunner().invoke(app, ["figures", str(run), *options]).exit_code == 0
    (run / "figures" / "mine.csv").write_text("mine")
    (run / "figures" / "f1.csv").write_text("edited")
    folder = RunFolder(run, "x", force=True, resume=how == "resume")
    assert (run / "figures" / "accuracy.csv").exists(), "the run may still be refused"
    folder.write_scenario("")
    folder.remove_derived_files()
    folder.close()
    assert {file.name for file in (run / "figures").iterdir()} == {"mine.csv", "f1.csv"}


@pytest.mark.slow
def test_every_scanner_page_chart_is_exportable_as_figure(tmp_path):
    device_run = recorded(tmp_path, watched(twins=3, rounds=4, exchange=True))
    figures = list_figures(device_run)
    assert_every_chart_is_a_figure(
        run_report.write_run_report(device_run, ["ct-02"]).read_text("utf-8"), figures
    )
    page = (device_run / "twins" / "ct-02.html").read_text("utf-8")
    assert page.count("<svg") >= 8
    assert_every_chart_is_a_figure(page, figures, "ct-02")
    water = [row for row in read_rows(figures["ct-02/water"], tmp_path) if row["series"] == "value"]
    measured = run_report.load_run(device_run).scanners[0].protocols["water phantom"]
    assert [float(row["value"]) for row in water] == pytest.approx(
        [qa.values["last.mean"] for qa in measured]
    )
    assert "simulated scanner" in figures["ct-02/water"].note
    assert_readable(figures["ct-02/noise"])


@pytest.mark.parametrize(
    "name",
    [
        "accuracy_by_time",
        slow("accuracy_by_twin"),
        slow("topology"),
        slow("timeline"),
        slow("traffic"),
    ],
)
def test_figure_text_is_not_clipped_or_overlapping(figures, name):
    assert_readable(figures[name])


@pytest.mark.parametrize("count", [2, 4, 9])
@pytest.mark.slow
def test_confusion_matrix_stays_readable_with_long_class_names(count):
    names = [f"ground-glass opacity, type {index}" for index in range(count)]
    cells = [[1234] * count] * count
    assert_readable(Figure("x", MatrixChart(cells, names, names, LABELS, "counts")))


@pytest.mark.slow
@pytest.mark.parametrize(("twins", "rounds"), [(1, 1), (2, 2), (24, 12), (64, 20), (130, 4)])
def test_every_figure_is_readable_with_few_and_many_twins(tmp_path, twins, rounds):
    for name, figure in list_figures(save(tmp_path, twins=twins, rounds=rounds)).items():
        if "/" not in name:
            assert_readable(figure)


@pytest.mark.slow
def test_exported_figures_have_column_width_and_selectable_text(figures, tmp_path):
    figure = figures["accuracy"]
    with matplotlib.rc_context({"text.usetex": True, "savefig.bbox": "tight"}):  # a user's own
        assert {"Test accuracy", "round", "synthetic data"} < set(read_texts(figure, tmp_path))
        pdf = figure.save(tmp_path / "new" / "x.PDF").read_bytes()
    assert float(re.search(rb"/MediaBox \[ 0 0 (\S+)", pdf)[1]) == pytest.approx(85 / 25.4 * 72)
    assert b"/FontFile2" in pdf
    assert b"/Type3" not in pdf
    assert b"CreationDate" not in pdf
    with Image.open(figure.save(str(tmp_path / "x.png"), width=63.5)) as picture:
        assert picture.width == 1500
    assert figure._repr_png_()[0].startswith(b"\x89PNG")


def test_figure_note_is_empty_for_real_data_and_flags_unfinished_run(tmp_path):
    stream = staged(synthetic=False, rounds=4, twins=2)
    assert list_figures(recorded(tmp_path / "a", stream))["accuracy"].note == ""
    assert list_figures(recorded(tmp_path / "b", stream[:-1]))["accuracy"].note == "unfinished run"


@pytest.mark.slow
def test_figures_draw_special_characters_in_class_names_literally(tmp_path):
    planned, *rest = staged(rounds=2, twins=2)
    classes = "$a_$ <&>", "bell\a", "_rest"
    for twin in planned.facts["twins"].values():
        twin["labels"] = dict.fromkeys(classes, 1)
    stream = [replace(planned, classes=classes), *rest]
    figures = list_figures(recorded(tmp_path, stream))
    for name in ("confusion", "labels"):
        assert {"$a_$ <&>", r"bell\x07", "_rest"} < set(read_texts(figures[name], tmp_path))


def test_network_chart_omits_colour_bar_when_all_scores_are_equal():
    chart = NetworkChart({"a": (0, 0), "b": (1, 1)}, {}, {"a": 1.0, "b": 1.0}, "accuracy")
    (axes,) = Figure("x", chart).draw().axes
    assert "1.000" in axes.get_title("left")


def test_figure_save_rejects_unknown_format(figures, tmp_path):
    with pytest.raises(UsageError, match=r"E613.*\.jpg"):
        figures["accuracy"].save(tmp_path / "x.jpg")


def test_figures_command_escapes_class_names_that_a_spreadsheet_would_run(tmp_path, monkeypatch):
    monkeypatch.setattr("tests.support.reporting.staged.CLASSES", ("=1+1", "-1", "@a"))
    run = save(tmp_path / "run", twins=2, rounds=2)
    options = ["--only=ct-01/confusion", "--format=csv"]
    assert CliRunner().invoke(app, ["figures", str(run), *options]).exit_code == 0
    with (run / "figures" / "ct-01_confusion.csv").open(newline="") as file:
        header, *rows = csv.reader(file)
    assert header[1:] == [row[0] for row in rows] == ["'=1+1", "-1", "'@a"]


@pytest.mark.slow
def test_figures_command_writes_selected_figures_and_formats(run, figures, tmp_path):
    def write(*options):
        result = CliRunner().invoke(app, ["figures", str(run), *options])
        assert result.exit_code == 0, result.output
        return result.output

    assert "--only 'ct-01/*'" in write("--format", "csv")
    assert {file.stem for file in (run / "figures").glob("*.csv")} == {
        name for name in figures if "/" not in name
    }
    write("--only", "ct-02/*", "--format", "svg,csv", "--out", str(tmp_path))
    assert {file.name for file in tmp_path.iterdir()} == {
        "ct-02_confusion.svg",
        "ct-02_confusion.csv",
    }


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--format csv,eps", "allowed: pdf, svg, png, csv"),
        ("--only acuracy", "did you mean accuracy?"),
        ("--width 3.5", "give the width in millimetres"),
        ("--format csv --out /dev/null/x", "E510"),
    ],
)
def test_figures_command_rejects_invalid_options_before_writing(run, tmp_path, options, words):
    result = CliRunner().invoke(app, ["figures", str(run), f"--out={tmp_path}", *options.split()])
    assert result.exit_code == 2
    assert words in result.output
    assert not any(tmp_path.iterdir())
