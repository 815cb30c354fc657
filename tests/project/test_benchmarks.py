"""The benchmarks measure what they say. Nothing here is timed."""

import pkgutil
import runpy
import sys
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
import yaml
from safetensors.numpy import load_file
from typer.testing import CliRunner

import benchmarks
from benchmarks import floor, precision, pretrained, scale, segmentation, table
from benchmarks.growth.__main__ import Case, Contenders, measure_case, read_round_starts
from benchmarks.growth.project import Job
from benchmarks.nets import build, shared_state
from benchmarks.peers.common import RoundRecord, check_ring_averages
from benchmarks.results import environment
from benchmarks.watch import watch
from benchmarks.workload import LR, MODELS, Workload, scenario, write_noise
from p2pftl.core.utils.rng import make_generator
from p2pftl.learning.config import ModelSpec
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.networks.flat_module import FlatModule
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.cli.app import app
from tests.support.hub import require_hub_model

ROOT = Path(__file__).parents[2]
LIBRARIES = {"measure", "nets", "precisions", "results", "watch", "workload"}
COMMANDS = sorted({module.name for module in pkgutil.iter_modules(benchmarks.__path__)} - LIBRARIES)


# ---------------------------------------------------------------------- the tables


def test_benchmark_page_update_rewrites_only_tables_with_new_results() -> None:
    shares = [0.9, 0.92, 0.94]
    row = {
        "bench": "barrier",
        "pace": "asynchronous",
        "layout": "packed in 2",
        "model": "M1",
        "twins": 8,
        "actors_share": shares,
    }
    page = (
        "# P\n<!-- bench: barrier -->\nold\n<!-- /bench -->\nmiddle\n<!-- bench: scale"
        " -->\nkept\n<!-- /bench -->\n"
    )
    filled = table.fill(page, [{"name": "suite", "rows": [row]}])
    assert "| asynchronous | packed in 2 | M1 | 8 | 92% |" in filled
    assert "old" not in filled
    assert "middle\n<!-- bench: scale -->\nkept\n<!-- /bench -->\n" in filled
    assert table.fill(filled, [{"name": "suite", "rows": [row]}]) == filled


def test_benchmark_table_shows_date_of_its_own_measurement() -> None:
    page = (
        "<!-- bench: barrier -->\n<!-- /bench -->\n<!-- bench: start -->\nelsewhere\n<!-- /bench"
        " -->\n"
    )
    here = environment()
    old, new = here | {"date": "2026-11-21 11:19 UTC"}, here | {"date": "2026-12-18 19:33 UTC"}
    row = {
        "pace": "asynchronous",
        "layout": "packed in 2",
        "model": "M1",
        "twins": 8,
        "actors_share": 0.9,
    }
    filled = table.fill(
        page,
        [
            {"name": "barrier", "environment": new, "rows": [row]},
            {"name": "scale", "environment": old, "rows": []},
        ],
    )
    assert "|\n\n2026-12-18 19:33 UTC: " in filled
    assert "2026-11-21" not in filled
    assert "elsewhere" in filled


@pytest.mark.parametrize("key", ["x_floor", "p2pftl_faster", "packed_faster"])
def test_peer_ratios_have_an_interval_over_repetitions(key: str) -> None:
    row = {"bench": "peers", "peer": "a", "version": "1", "how": "", "model": "M1", "twins": 8}
    # The binary logarithms have mean 1 and deviation 1: the limits are 2^(1 +- 2.447 / sqrt(7)).
    ratios = [1.0, 1.0, 1.0, 2.0, 4.0, 4.0, 4.0]
    assert table.peers_table([row | {key: ratios}]).endswith("| 2.00 (1.05 to 3.80) |")
    assert table.peers_table([row | {key: [2.0]}]).endswith("| 2.00 |")


def test_ring_check_refuses_a_twin_that_did_not_average() -> None:
    ring = [
        RoundRecord(started=0, ended=1, trained=[trained], averaged=[averaged])
        for trained, averaged in [(0, 4), (3, 3), (6, 6), (9, 5)]
    ]
    check_ring_averages(ring)
    ring[3]["averaged"] = ring[3]["trained"]
    with pytest.raises(RuntimeError, match="twin 3 did not average"):
        check_ring_averages(ring)


def test_performance_page_contains_only_known_benchmark_tables() -> None:
    page = (ROOT / "docs" / "performance.md").read_text()
    places = {line.split()[2] for line in page.splitlines() if line.startswith("<!-- bench: ")}
    assert {"rounds", "peers"} <= places <= set(table.TABLES)
    table.fill(page, [])


# ---------------------------------------------------------------------- the workload


@pytest.mark.parametrize("name", MODELS)
@pytest.mark.slow
def test_benchmark_reference_network_has_same_parameters_and_logits(name: str) -> None:
    net, ours = build(name).eval(), build_model(ModelSpec(MODELS[name]), 2, 1)
    put(net, ours)
    images = torch.rand(4, 1, 64, 64, generator=torch.Generator().manual_seed(1))
    with torch.no_grad():
        assert torch.allclose(net(images), ours(images), rtol=1e-4, atol=1e-5)


def put(net: Any, ours: FlatModule) -> None:
    """Give a plain network the values of ours."""
    theirs, values = shared_state(net), ours.module.state_dict()
    assert tuple(theirs) == ours.layout.names
    with torch.no_grad():
        for name, tensor in theirs.items():
            tensor.copy_(values[name])


@pytest.mark.slow
def test_plain_pytorch_benchmark_baseline_trains_same_weights_as_framework(tmp_path: Path) -> None:
    work = Workload("M1", twins=4, rounds=1, images=12, side=32, batch=4)
    archive, file = tmp_path / "noise.npz", tmp_path / "bench.yaml"
    write_noise(archive, work)
    file.write_text(yaml.safe_dump(scenario(work, archive)))
    plan = compile_plan(load_scenario(file))
    ran = CliRunner().invoke(
        app, ["run", str(file), "--executor", "local", "--out", str(tmp_path / "run"), "-q"]
    )
    assert ran.exit_code == 0, ran.output
    names = plan.topology.names
    nets = [build("M1") for _ in names]
    shared = {
        name: torch.zeros(len(names), *tensor.shape)
        for name, tensor in shared_state(nets[0]).items()
    }
    whole = floor.read(archive, Workload("M1", 1, images=len(plan.catalogue.samples)), [0])[0][0]
    for twin, (name, net) in enumerate(zip(names, nets, strict=True)):
        put(net, build_model(ModelSpec("compact"), 2, 1))
        rows = [sample.index for sample in plan.shards[name].train]
        assert len(rows) == work.images
        order = make_generator(1, "order", name, 0, 0).permutation(work.images)
        sgd = torch.optim.SGD(net.parameters(), lr=LR)
        floor.train(net, sgd, whole[0][rows], whole[1][rows], order, work.batch, "fp32")
        floor.give(net, shared, twin)
    for twin, (name, net) in enumerate(zip(names, nets, strict=True)):
        floor.take(net, shared, [twin, (twin - 1) % len(names), (twin + 1) % len(names)])
        kept = load_file(tmp_path / "run" / "models" / f"{name}.safetensors")
        for key, tensor in shared_state(net).items():
            np.testing.assert_allclose(
                tensor.numpy(), kept[key], rtol=1e-4, atol=1e-5, err_msg=f"{name} {key}"
            )


def test_scaling_benchmark_rejects_missing_differing_or_inaccurate_heads() -> None:
    head = np.array([1.0, -2.0], np.float32)
    assert scale.check_heads([head, head], 2, head * 1.0001) == pytest.approx(1e-4, rel=0.01)
    for heads, pooled in (
        ([head], head),
        ([head, np.nextafter(head, 2 * head)], head),
        ([head, head], head * 1.01),
        ([head * np.nan] * 2, head),
    ):
        with pytest.raises(RuntimeError):
            scale.check_heads(heads, 2, pooled)


@pytest.mark.slow
def test_segmentation_benchmark_reports_time_relative_to_plain_loop() -> None:
    rows = segmentation.measure(steps=1, rounds=1)
    assert [row["training"] for row in rows] == ["p2pftl", "loop", "p2pftl over loop"]
    assert rows[2]["ratio"] == [rows[0]["fit_s"][0] / rows[1]["fit_s"][0]]


@pytest.mark.slow
def test_precision_benchmark_compares_fp32_bf16_and_baseline() -> None:
    assert [row["arithmetic"] for row in precision.speed("compact", 1)] == ["floor", "fp32", "bf16"]
    (row,) = precision.accuracy("compact", 1, 1)
    assert row["bf16_minus_fp32"] == row["bf16_percent"] - row["fp32_percent"]


@pytest.mark.slow
def test_pretrained_backbone_benchmark_reports_ratio_to_plain_loop(tmp_path: Path) -> None:
    require_hub_model(model := pretrained.MODELS[0])
    for measure in (pretrained.measure_features, pretrained.measure_lora):
        row = measure(model, tmp_path, repetitions=1, images=2)  # asserts that the work was done
        assert row["ratio"] == [row["measured"][0] / row["reference"][0]]


@pytest.mark.slow
def test_rerun_benchmark_reuses_cached_features_of_first_run(tmp_path: Path) -> None:
    require_hub_model(model := pretrained.MODELS[0])
    pretrained.write_images(tmp_path / "images", 48)
    row = pretrained.Command(model, tmp_path / "images", tmp_path).measure_rerun()
    assert min(row["measured"], row["reference"]) > 1
    files = (tmp_path / "cache" / "features").glob("*/*.safetensors")
    assert sum(len(load_file(file)["keys"]) for file in files) == 48


# ---------------------------------------------------------------------- the tools


@pytest.mark.slow
def test_process_monitor_measures_memory_and_cpu_of_nested_subprocesses(tmp_path: Path) -> None:
    flag = tmp_path / "flag"
    grown = (
        f"b = bytearray(80 << 20); open({str(flag)!r}, 'w').close(); e ="
        " __import__('time').process_time\nwhile e() < 0.7: pass"
    )
    program = (
        f"import subprocess, sys; print('here'); subprocess.run([sys.executable, '-c', {grown!r}])"
    )
    seen = watch([sys.executable, "-c", program], awaited=flag, memory=True, every=0.05)
    assert "here" in seen.output
    assert seen.started < seen.appeared < seen.ended
    assert seen.memory > 80e6
    assert seen.resident > 80e6
    assert 0.4 < seen.cpu(seen.started, seen.ended) < 2
    assert seen.cpu(seen.started, seen.ended, lambda title: "nobody" in title) == 0


def test_process_monitor_raises_with_output_of_failed_command() -> None:
    with pytest.raises(RuntimeError, match="no such luck"):
        watch([sys.executable, "-c", "raise SystemExit('no such luck')"])


def test_round_of_growth_benchmark_starts_with_its_earliest_training() -> None:
    marks = "1 10.0 1.0\n2 12.5 2.5\n1 11.0 1.5\n2 12.0 2.0\n"
    assert read_round_starts(marks) == {1: (10.0, 1.0), 2: (12.0, 2.0)}


@pytest.mark.slow
def test_growth_benchmark_tabulates_p2pftl_over_its_reference(tmp_path: Path) -> None:
    case = Case("two twins", Job(2, 3, skips_last_round=True), "plain", ("round_cpu",))
    (row,) = measure_case(case, Contenders(tmp_path, tmp_path), repeat=1)
    assert row["ratio"] == [row["ours_s"][0] / row["theirs_s"][0]]
    assert f"| {row['ratio'][0]:.2f} (" in table.growth_table([{"bench": "growth", **row}])


@pytest.mark.parametrize("name", COMMANDS)
def test_benchmark_help_option_prints_usage(
    name: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(sys, "argv", [name, "--help"])
    module = f"benchmarks.{name}"
    for imported in (module, f"{module}.__main__"):
        monkeypatch.delitem(sys.modules, imported, raising=False)
    with pytest.raises(SystemExit, match=r"^0$"):
        runpy.run_module(module, run_name="__main__")
    assert "usage" in capsys.readouterr().out
