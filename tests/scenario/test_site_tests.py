"""The three tests: all sites' patients, each site's own, and a site that nobody trains on."""

from __future__ import annotations

import re

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.reporting.results.formatting import format_test_sets
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from tests.scenario.conftest import Write


def test_the_leading_metric_is_measured_on_all_tests(write: Write) -> None:
    file = write(data="{use: synthetic_ct, left_out_sites: [north]}")
    metrics = load_scenario(file).measured
    assert [metric.key for metric in metrics.headline] == [
        "accuracy",
        "own_accuracy",
        "left_out_accuracy",
    ]
    assert load_scenario(file, ["evaluate.lead=own"]).measured.leading.key == "own_accuracy"


def test_tests_that_cannot_be_are_refused(write: Write) -> None:
    with pytest.raises(ScenarioError, match=r"E128.*no such test"):
        load_scenario(write(evaluate="{lead: left_out}"))
    with pytest.raises(ScenarioError, match=r"E128.*ct-01 is a twin"):
        load_scenario(write(data="{use: synthetic_ct, left_out_sites: [ct-01]}"))


def test_the_plan_says_whom_the_models_are_tested_on(write: Write) -> None:
    file = write(data="{use: synthetic_ct, patients: 400, left_out_sites: [north]}")
    text = format_test_sets(compile_plan(load_scenario(file)).facts()["data"])
    assert re.findall(r"\d+", text)[:3] == ["71", "8", "9"]
    assert "north" in text
    few = format_test_sets(compile_plan(load_scenario(write())).facts()["data"])
    assert "data.test" in few
    assert "data.left_out_sites" in few
