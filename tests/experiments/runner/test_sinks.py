"""Test that custom sinks receive every event, are closed, and cannot end a run."""

from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from p2pftl.core.events import Event, Merged, SinkPolicy
from p2pftl.experiments.runner.run import run_scenario
from p2pftl.reporting.report.terminal.console_log import QuietDisplay
from p2pftl.reporting.results.event_log import EVENTS_FILE, read_events
from p2pftl.scenario.load import load_scenario
from tests.support.runs import ROOT, run_locally

EXAMPLE = ROOT / "examples" / "tensorboard_sink.yaml"
SHORT = ("--set", "rounds=2", "--set", "training.epochs=1", "--quiet")
FRAGILE = """
from contextlib import contextmanager
from dataclasses import dataclass
from p2pftl.core.events import SinkPolicy

@dataclass(frozen=True)
class Fragile(SinkPolicy):
    events: int = 3

    @contextmanager
    def open(self, folder):
        heard = []

        def write(event):
            heard.append(event)
            if len(heard) == self.events:
                raise KeyError("DOE^JANE")

        try:
            yield write
        finally:
            (folder / f"{self.events}.txt").write_text(str(len(heard)))
"""


@dataclass(frozen=True)
class Collector(SinkPolicy):
    """Keeps what it hears; "closed" comes last."""

    heard: list[Event | str] = field(default_factory=list)

    @contextmanager
    def open(self, folder: Path):  # type: ignore[no-untyped-def]
        yield self.heard.append
        self.heard.append("closed")


@pytest.mark.slow
def test_run_scenario_prints_nothing_and_passes_all_events_to_a_given_sink(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    collector = Collector()
    scenario = load_scenario(EXAMPLE, ["rounds=2", "sinks=[]", "local_baseline=true"])
    outcome = run_scenario(
        scenario, out=tmp_path / "out", executor="local", address=None, force=False,
        make_display=QuietDisplay, sinks=[collector],
    )  # fmt: skip
    assert (outcome.degraded, outcome.interrupted, *capsys.readouterr()) == (False, False, "", "")
    recorded = [type(event) for _, event in read_events(tmp_path / "out" / EVENTS_FILE)]
    assert [type(event) for event in collector.heard] == [*recorded, str]


@pytest.mark.slow
def test_failing_event_sink_is_closed_and_reported_without_stopping_run(tmp_path: Path) -> None:
    for file in (EXAMPLE, ROOT / "examples" / "own_source.py"):
        (tmp_path / file.name).write_text(file.read_text())
    (tmp_path / "fragile.py").write_text(FRAGILE)
    named = "sinks=['fragile:Fragile', {use: 'fragile:Fragile', events: 1000000}]"
    ran = run_locally(tmp_path / EXAMPLE.name, *SHORT, "--set", named, out=tmp_path / "out")
    assert ran.code == 0
    assert "KeyError at fragile.py:17\n" in ran.out
    assert ran.out.count("stopped") == 1
    assert "DOE" not in ran.out
    written = {file.name: file.read_text() for file in (ran.folder / "sinks").iterdir()}
    assert written == {"3.txt": "3", "1000000.txt": str(len(ran.events()))}


@pytest.mark.slow
def test_example_tensorboard_sink_writes_readable_merge_weights(tmp_path: Path) -> None:
    reader = pytest.importorskip(
        "tensorboard.backend.event_processing.event_accumulator",
        reason="tensorboard is not installed: pip install '.[experiments]'",
    )
    ran = run_locally(EXAMPLE, *SHORT, out=tmp_path / "out")
    assert "stopped" not in ran.out
    written = reader.EventAccumulator(str(ran.folder / "sinks" / "merge-weights")).Reload()
    curve = [(point.step, point.value) for point in written.Scalars("ct-01/from ct-04")]
    merges = ran.of(Merged, "ct-01")
    assert curve == [(event.round + 1, pytest.approx(event.weights["ct-04"])) for event in merges]
    assert len(curve) > 1
