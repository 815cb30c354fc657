"""Test the process pool of a comparison: completion, failure, interrupt and resume.

Also test whole comparisons through the command line.
"""

import csv
import fcntl
import json
import re
import signal
import threading
import time
from pathlib import Path

import psutil
import pytest
from typer.testing import CliRunner

from p2pftl.experiments.comparison.output.progress_view import ComparisonProgress
from p2pftl.experiments.comparison.process_pool import FinishedProcess, RunProcessPool
from p2pftl.experiments.comparison.run_matrix import RunSpec
from p2pftl.experiments.runner.signals import InterruptHandler
from p2pftl.reporting.results.finished_run import COMPARISON_FILE
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import Plan, compile_plan
from tests.support.cli.app import app
from tests.support.cli.output import plain
from tests.support.experiments.comparison_scenario import TINY
from tests.support.experiments.two_stage import base
from tests.support.nvidia_smi import pretend_gpus
from tests.support.runs import write_scenario
from tests.support.waiting import wait_for

QUICK = """
name: quick
seed: 4
rounds: 2
topology: {use: complete, twins: 2}
data: {use: synthetic_ct, patients: 16, slices: 1}
training: {batch: 8, steps: 2}
variants:
  fedavg: {partners: none, cloud: {use: fedavg, every: 1}}
seeds: [1, 2]
"""


def run_pool_command(*arguments: object) -> tuple[int, str, str]:
    result = CliRunner().invoke(app, [*map(str, arguments)])
    return result.exit_code, result.stdout, plain(result.stderr)


@pytest.fixture
def bad(tmp_path: Path) -> list[RunSpec]:
    """Runs that fail at once."""
    file = tmp_path / "tiny.yaml"
    file.write_text(TINY, encoding="utf-8")
    scenario = load_scenario(file)
    return [
        RunSpec(
            "gossip",
            seed,
            scenario,
            f"rouds: {seed}\n",
            tmp_path / "out" / "gossip" / f"seed-{seed}",
        )
        for seed in (1, 2)
    ]


@pytest.mark.slow
def test_process_pool_reports_failure_reason_of_each_run(
    bad: list[RunSpec], tmp_path: Path
) -> None:
    ended: list[FinishedProcess] = []
    most = 0

    def tell(running: object, one: FinishedProcess | None) -> None:
        nonlocal most
        most = max(most, len(running))  # type: ignore[arg-type]
        ended.extend([one] if one else [])

    with (tmp_path / "lock").open("w") as lock, InterruptHandler() as interrupts:
        RunProcessPool("local", 2, lock.fileno()).execute_runs(bad, interrupts, tell)
    assert most == 2
    assert sorted((one.spec.seed, one.status) for one in ended) == [(1, "failed"), (2, "failed")]
    assert all("E109" in one.reason and "rouds: unknown key" in one.reason for one in ended)


def test_process_pool_interrupt_terminates_workers_and_releases_lock(
    bad: list[RunSpec], tmp_path: Path
) -> None:
    with (tmp_path / "lock").open("w") as lock, InterruptHandler() as interrupts:
        works = RunProcessPool("local", 2, lock.fileno())
        processes = []

        def tell(running: object, ended: FinishedProcess | None) -> None:
            started = (one.worker.process for one in works.running)
            processes.extend(process for process in started if process not in processes)
            if len(processes) == 2:
                signal.raise_signal(signal.SIGINT)

        with pytest.raises(KeyboardInterrupt):
            works.execute_runs(bad, interrupts, tell)
        assert interrupts.stop_signal == signal.SIGINT
    assert len(processes) == 2
    assert all(process.poll() is not None for process in processes)
    with (tmp_path / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)


@pytest.mark.parametrize("between_calls", [False, True])
def test_process_pool_stops_at_a_signal_that_closely_follows_an_earlier_call(
    bad: list[RunSpec], tmp_path: Path, between_calls: bool
) -> None:
    """A comparison first executes its source tasks, even if there are none."""
    with (tmp_path / "lock").open("w") as lock, InterruptHandler() as interrupts:
        pool = RunProcessPool("local", 2, lock.fileno())

        def interrupt_once(*_: object) -> None:
            if not interrupts.stop_requested:
                signal.raise_signal(signal.SIGINT)

        pool.execute_runs([], interrupts, interrupt_once)
        if between_calls:
            interrupt_once()
        with pytest.raises(KeyboardInterrupt):
            pool.execute_runs(bad, interrupts, interrupt_once)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "cards"),
    [
        ([], ["2", "1", "2"]),
        (["--jobs=4"], ["2", "1", "2", "2"]),
        (["--set=compute.device=cpu"], [None] * 4),
        (["--executor=ray"], [None]),
    ],
)
def test_comparison_spreads_as_many_runs_as_fit_over_the_gpus(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: list[str], cards: list[str | None]
) -> None:
    pretend_gpus(tmp_path, monkeypatch, 500, 1500, 4000)
    monkeypatch.setattr("p2pftl.experiments.comparison.compare.count_usable_cores", lambda: 8)
    found = []

    def start_and_interrupt(
        pool: RunProcessPool, specs: list[RunSpec], interrupts: InterruptHandler, _: object
    ) -> None:
        def note_cards(*_: object) -> None:
            for run in pool.running:
                worker = psutil.Process(run.worker.process.pid)
                wait_for(worker.environ)  # Linux shows no variables until `exec` has finished
                found.append(worker.environ().get("CUDA_VISIBLE_DEVICES"))
            raise KeyboardInterrupt

        execute_runs(pool, specs, interrupts, note_cards)

    execute_runs = RunProcessPool.execute_runs
    monkeypatch.setattr(RunProcessPool, "execute_runs", start_and_interrupt)
    file = tmp_path / "tiny.yaml"
    file.write_text(TINY, encoding="utf-8")
    arguments = ["--methods=gossip,fedavg", "--seeds=1,2", f"--out={tmp_path}/out", *options]
    _, output, error = run_pool_command("compare", file, *arguments)
    assert found == cards, output + error
    assert ("3 runs at a time" in output) == (not options)


def test_comparison_progress_prints_one_line_per_finished_run(
    bad: list[RunSpec], capsys: pytest.CaptureFixture[str]
) -> None:
    with ComparisonProgress(bad, 1, quiet=False) as screen:
        screen(bad[:1], None)
        screen(bad[1:], FinishedProcess(bad[0], "failed", "E109 no such key", 3.0))
    assert capsys.readouterr().out.splitlines() == [
        "2 runs, 1 at a time",
        "[1/2] gossip seed 1: failed, E109 no such key, 0:03",
    ]


def test_comparison_progress_shows_table_and_eta_on_terminal(bad: list[RunSpec]) -> None:
    from rich.console import Console

    console = Console(force_terminal=True, width=80, record=True, _environ={})
    screen = ComparisonProgress(bad, 1, quiet=False, console=console, now=lambda: 7.0)
    screen(bad[:1], None)
    screen(bad[1:], FinishedProcess(bad[0], "done", "", 3.0))
    console.print(screen._render_table())
    shown = console.export_text()
    assert re.search(r"gossip +- +● 0:00", shown)
    assert "1 of 2 runs, 0:00, about 0:03 left" in " ".join(shown.split())


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        (["--baseline", "fedag"], "E613 --baseline fedag"),
        (["--seeds", "x"], "E613"),
        (["--twins", "ct-01,ct-99"], "E613 --twins ct-99"),
        (["--twins", "ct-01", "--except", "ct-02"], "E613 --twins and --except"),
        (["--target", "accuracy=7"], "E613"),
        (["--set", "variants={}"], "E613"),
        (["--methods", "gossip,fedawg"], "E126 --methods"),
        (["--methods", "gossip,local", "--variants", "fedavg"], "E613 --methods"),
        (["--set", "data.patients=4"], "E304"),
        (["--out", "."], "E602"),
        (["--out", "tiny.yaml"], "E60"),
        (["--out", "taken"], "E601"),
    ],
)
def test_compare_command_rejects_invalid_options_without_creating_files(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], code: str
) -> None:
    (tmp_path / "tiny.yaml").write_text(TINY, encoding="utf-8")
    (tmp_path / "taken").mkdir()
    (tmp_path / "taken" / "mine.txt").write_text("x")
    monkeypatch.chdir(tmp_path)
    found, out, err = run_pool_command("compare", "tiny.yaml", *arguments)
    assert (found, out, len(err.splitlines())) == (2, "", 1)
    assert err.startswith(code)
    assert sorted(entry.name for entry in tmp_path.rglob("*")) == sorted(
        ["mine.txt", "taken", "tiny.yaml", *left(tmp_path)]
    )


def left(folder: Path) -> list[str]:
    """`runs` itself may stay; it is where runs go."""
    return ["runs"] if (folder / "runs").is_dir() and not any((folder / "runs").iterdir()) else []


def test_compare_command_rejects_locked_output_folder(tmp_path: Path) -> None:
    (tmp_path / "tiny.yaml").write_text(TINY, encoding="utf-8")
    out = tmp_path / "out"
    out.mkdir()
    with (out / COMPARISON_FILE).open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        code, _, err = run_pool_command("compare", tmp_path / "tiny.yaml", "--out", out)
    assert (code, err[:4]) == (2, "E616")


@pytest.mark.slow
def test_compare_command_reuses_finished_runs_when_seeds_are_added(tmp_path: Path) -> None:
    file, out = tmp_path / "quick.yaml", tmp_path / "out"
    file.write_text(QUICK, encoding="utf-8")
    code, text, err = run_pool_command(
        "compare",
        file,
        "--out",
        out,
        "--bounds",
        "--target",
        "accuracy=0.5",
        "--seeds",
        1,
        "--jobs",
        2,
    )
    assert (code, err) == (0, "")
    assert "4 runs, 2 at a time" in text
    first = (out / "gossip" / "seed-1" / "events.msgpack").stat().st_mtime_ns
    code, text, _ = run_pool_command(
        "compare",
        file,
        "--out",
        out,
        "--bounds",
        "--jobs",
        2,
        "--except",
        "ct-01",
    )
    assert "8 runs, 4 of them done before, 2 at a time" in text
    assert (out / "gossip" / "seed-1" / "events.msgpack").stat().st_mtime_ns == first
    page = (out / "compare.html").read_text(encoding="utf-8")
    assert "synthetic data" in page
    table = list(csv.DictReader((out / "summary.csv").read_text(encoding="utf-8").splitlines()))
    assert "| variant |" in (out / "summary.md").read_text(encoding="utf-8")
    assert r"\toprule" in (out / "summary.tex").read_text(encoding="utf-8")
    assert {row["resampled"] for row in table if row["low"]} == {"seeds"}  # each has new patients
    rows = list(csv.DictReader((out / "compare.csv").read_text(encoding="utf-8").splitlines()))
    assert {(row["variant"], row["seed"]) for row in rows} == {
        (name, seed) for name in ("gossip", "fedavg", "local", "pooled") for seed in "12"
    }  # fmt: skip
    made = {
        name: compile_plan(load_scenario(out / name / "seed-1" / "scenario.yaml")).prepare_data(
            lambda done, of: None
        )
        for name in ("gossip", "pooled")
    }
    test, train = (
        {name: files(plan, part) for name, plan in made.items()} for part in ("test", "train")
    )
    assert test["gossip"] == test["pooled"]
    assert train["gossip"] == train["pooled"]
    assert len(made["pooled"].shards) == 1


def files(plan: Plan, part: str) -> set[str]:
    """The very files, scanned by whoever holds them."""
    return {sample.file for shard in plan.shards.values() for sample in getattr(shard, part)}


@pytest.mark.slow
def test_interrupted_comparison_resumes_without_repeating_finished_runs(tmp_path: Path) -> None:
    file, out = tmp_path / "quick.yaml", tmp_path / "out"
    file.write_text(QUICK, encoding="utf-8")

    def later() -> None:
        while not (out / "gossip" / "seed-1" / "summary.json").is_file():
            time.sleep(0.05)
        signal.pthread_kill(threading.main_thread().ident or 0, signal.SIGTERM)

    threading.Thread(target=later, daemon=True).start()
    code, text, _ = run_pool_command("compare", file, "--out", out, "--jobs", 1)
    assert code == 128 + signal.SIGTERM
    assert re.search(r"interrupted: [23] of 4 runs are left", text)
    assert json.loads((out / COMPARISON_FILE).read_text())["seeds"] == [1, 2]
    code, text, _ = run_pool_command("compare", file, "--out", out, "--jobs", 2)
    assert code == 0
    assert re.search(r"4 runs, [12] of them done before", text)


@pytest.mark.slow
def test_comparison_reruns_when_round_count_changes(tmp_path: Path) -> None:
    changes = {"models": "all", "variants": {"alone": {"partners": "none"}}}
    file = write_scenario(tmp_path, base(tmp_path, "small"), seed=1, **changes)
    for rounds in (2, 3):
        code, _, err = run_pool_command(
            *("compare", file, "--seeds", 1, "--executor", "local"),
            *("--set", f"rounds={rounds}", "--out", tmp_path / "out"),
        )
        assert (code, err) == (0, "")
        summary = json.loads((tmp_path / "out" / "alone" / "seed-1" / "summary.json").read_text())
        assert summary["rounds"] == rounds


@pytest.mark.slow
def test_grid_option_runs_and_compares_each_grid_point(tmp_path: Path) -> None:
    file, out = tmp_path / "quick.yaml", tmp_path / "out"
    file.write_text(QUICK, encoding="utf-8")
    code, text, err = run_pool_command(
        "compare", file, "--grid", "training.lr=0.01,0.1", "--seeds", 1, "--out", out
    )
    assert (code, err) == (0, "")
    assert "difference to lr-0.01" in text
    assert sorted(entry.name for entry in out.iterdir() if entry.is_dir()) == ["lr-0.01", "lr-0.1"]
