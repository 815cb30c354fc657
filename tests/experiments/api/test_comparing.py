"""Test `p2pftl.compare`."""

import builtins
import errno
import html
import io
import os
import signal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import p2pftl
from p2pftl.core.events import RoundDone
from p2pftl.errors import P2pftlError
from p2pftl.reporting.report.terminal.console_log import QuietDisplay
from p2pftl.reporting.results.table import Table
from tests.support.experiments.api import SMALL, Net, make_sites, train


def compare(**arguments: Any) -> p2pftl.Comparison:
    return p2pftl.compare(data=make_sites(), methods=["gossip", "local"], **SMALL | arguments)


@pytest.mark.slow
def test_compare_api_resumes_after_interrupt_and_matches_single_run_loss(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    module, show, sent = Net(), QuietDisplay.__call__, []

    def interrupt(display: QuietDisplay, event: object) -> None:
        show(display, event)
        if isinstance(event, RoundDone) and not sent:
            sent.append(os.kill(os.getpid(), signal.SIGINT))

    monkeypatch.setattr(QuietDisplay, "__call__", interrupt)
    with pytest.raises(KeyboardInterrupt):
        compare(model=module, seeds=[4], rounds=2)
    result = compare(model=module, seeds=[4], rounds=2)
    losses = result.table.query("metric == 'loss'").set_index("variant")["mean"]
    single = train(model=module, seed=4, rounds=2)
    assert list(losses.index) == ["gossip", "local"]
    assert losses["gossip"] == pytest.approx(single.summary["mean"]["loss"], abs=1e-5)


@pytest.mark.slow
def test_compare_api_returns_results_table_and_html_report() -> None:
    result = compare(model=Net(), seeds=1)
    assert list(result.table.query("metric == 'accuracy'")["variant"]) == ["gossip", "local"]
    assert html.escape(result.report.read_text()) in result._repr_html_()
    pages = [page.read_text() for page in result.path.rglob("report.html")]
    assert ['<figure class="chart' in page for page in pages] == [False, False]  # they take seconds


@pytest.mark.slow
def test_resume_with_report_disabled_deletes_stale_report() -> None:
    report = train(model=Net, out="run").path / "report.html"
    assert report.exists()
    resumed = p2pftl.run("run", model=Net, data=make_sites(), rounds=2, report=False, quiet=True)
    assert resumed.summary["rounds"] == 2
    assert not report.exists()


@pytest.mark.slow
def test_comparison_of_a_class_and_of_a_lambda_gives_the_same_results() -> None:
    from_class = compare(model=Net, seeds=2, out="class")
    from_lambda = compare(model=lambda classes: Net(classes), seeds=2, out="lambda")
    assert set(from_lambda.table["seeds"]) == {2}
    assert from_class.table["mean"].equals(from_lambda.table["mean"])


def test_comparison_table_has_metric_name_without_the_escape_of_its_file(tmp_path: Path) -> None:
    table = Table(("metric", "variant", "mean"), [("-log p", "gossip", -0.5)])
    (tmp_path / "summary.csv").write_text(table.to_csv())
    assert p2pftl.Comparison(tmp_path).table.to_numpy().tolist() == [["-log p", "gossip", -0.5]]


@pytest.mark.slow
@pytest.mark.parametrize("file", ["seed-1.yaml", "seed-1.log", "compare.html"])
def test_full_disk_ends_a_comparison_with_its_error_code(
    file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(real: Any, path: object, mode: str = "r", *arguments: Any, **options: Any) -> Any:
        if file in str(path) and "r" not in mode:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return real(path, mode, *arguments, **options)

    for module in builtins, io:
        monkeypatch.setattr(module, "open", partial(refuse, module.open))
    with pytest.raises(P2pftlError, match=r"E509 .*free some space"):
        compare(model=Net(), seeds=[1])
