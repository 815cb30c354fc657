"""Test the three test sets: pooled, per-site and held-out site."""

import re
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import ScenarioError
from p2pftl.reporting.results.formatting import format_test_sets
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.support.scenario.scenario_text import Write


def test_primary_metric_covers_pooled_per_site_and_held_out_test_sets(write: Write) -> None:
    file = write(data="{use: synthetic_ct, left_out_sites: [north]}")
    metrics = load_scenario(file).all_metrics
    assert [metric.key for metric in metrics.headline] == [
        "accuracy",
        "own_accuracy",
        "left_out_accuracy",
    ]
    assert load_scenario(file, ["evaluate.lead=own"]).all_metrics.leading.key == "own_accuracy"


def test_scenario_rejects_undefined_test_set_or_held_out_site_that_trains(write: Write) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*no such test"):
        load_scenario(write(evaluate="{lead: left_out}"))
    with pytest.raises(ScenarioError, match=r"E128.*ct-01 is a twin"):
        load_scenario(write(data="{use: synthetic_ct, left_out_sites: [ct-01]}"))


def test_plan_reports_test_set_sizes_and_held_out_site(write: Write) -> None:
    file = write(data="{use: synthetic_ct, patients: 400, left_out_sites: [north]}")
    plan = compile_plan(load_scenario(file))
    text = format_test_sets(plan.to_plan_info()["data"])
    assert re.findall(r"\d+", text)[:4] == [str(len(plan.test_samples)), "71", "8", "9"]
    assert "north" in text
    few = format_test_sets(compile_plan(load_scenario(write())).to_plan_info()["data"])
    assert "data.test" in few
    assert "data.left_out_sites" in few


@pytest.mark.parametrize(
    ("tested", "stated", "expected"),
    [(["east"], "auto", "all"), (["east"], "own", "own"), (["east", "west"], "auto", "auto")],
)
def test_given_test_set_that_leaves_out_a_site_is_scored_as_a_whole(
    tested: list[str], stated: str, expected: str, write: Write, tmp_path: Path
) -> None:
    generator = np.random.default_rng(0)
    lines = ["file,label,patient,site,split"]
    for number in range(40):
        site = ("east", "west")[number // 20]
        split = "test" if site in tested and number % 20 < 4 else "train"
        pixels = generator.integers(0, 256, (32, 32), np.uint8)
        Image.fromarray(pixels).save(tmp_path / f"{number}.png")
        lines.append(f"{number}.png,{'ab'[number % 2]},p{number},{site},{split}")
    (table := tmp_path / "table.csv").write_text("\n".join(lines))
    file = write(
        data=f"{{use: images, manifest: {table}, size: 32, split: site}}",
        topology="{use: complete, twins: 2}",
        evaluate=f"{{lead: {stated}}}",
    )
    assert build_federation(load_scenario(file)).scenario.evaluate.lead == expected
