"""Under every method, a key that is accepted changes the run or is named in a note.

The keys come from the schema. A new key needs a value in `CHANGES`, or a place in `EXEMPT`.
"""

from pathlib import Path

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.learning.config import TrainingConfig
from p2pftl.policies.pace import Synchronous
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.ignored_settings import list_ignored_settings
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.methods import METHODS
from p2pftl.scenario.schema import Scenario
from p2pftl.scenario.sections import CloudSection
from p2pftl.topology.links import Link
from tests.support.runs import run_locally, write_scenario
from tests.support.setting_effects import is_noted, list_keys, record_run
from tests.support.textbook import write_textbook_scenario

SECTIONS = {"training": TrainingConfig, "cloud": CloudSection, "pace": Synchronous, "links": Link}
CHANGES = {
    "fine_tune": "1",
    "duration": "1",
    "privacy": "{epsilon: 8}",
    "transfer": "fedper",
    "knowledge": "distil",
    "algorithm": "feddyn:FedDyn",
    "exchange": "tree",
    "aggregator": "keep_own",
    "codec": "int8",
    "partners": "{use: random, k: 1}",
    "pace": "asynchronous",
    "mixing": "uniform",
    "cloud": "fedadam",
    "secure_aggregation": "{k: 3}",
    "incidents": "[{kind: outage, twin: ct-01, at: 0, until: 9}]",
    "attacks": "[{use: sign_flip, twins: [ct-01, ct-02]}]",
    "cloud.every": "2",
    "cloud.wait": "0.01",
    "cloud.deadline": "0.01",
    "cloud.links": "{latency: 1}",
    "cloud.fraction": "0.5",
    "pace.deadline": "0.01",
    "links.latency": "1",
    "links.bandwidth": "1000",
    "uplink": "{default: 1000}",
    "links.jitter": "1",
    "links.loss": "0.5",
    "links.duplication": "0.9",
    "training.optimizer": "adam",
    "training.optimizer_args": "{nesterov: true}",
    "training.reset_optimizer": "false",
    "training.lr": "0.01",
    "training.decay": "0.5",
    "training.schedule": "cosine",
    "training.warmup": "2",
    "training.momentum": "0.5",
    "training.weight_decay": "0.1",
    "training.max_gradient_norm": "0.01",
    "training.batch": "32",
    "training.epochs": "2",
    "training.steps": "1",
    "training.seconds_per_sample": "1",
    "training.shift": "2",
    "training.flip": "true",
    "training.rescan": "1",
    "training.views": "2",
    "training.loss": "balanced",
    "training.augment": "darken:darken",
    "training.drift_correction": "0.2",
    "training.proximal": "0.5",
}
EXEMPT = {
    "chooses the method": "method pooled cloud.coordinator",
    "tested by its own keys": "training links",
    "is an input": "rounds topology data seed model source task twins kernels device arrivals",
    "is the user's own code": "training.function",
    "acts only on faults": "update_filter security pace.catch_up pace.witnesses links.timeout",
    "controls the execution": "compute feature_cache live stop checkpoint twins_per_actor version",
    "controls the output": "name evaluate metrics previews save_predictions models sinks",
    "adds other runs": "local_baseline transfer_baseline variants seeds tune",
}


def test_every_config_key_is_covered_by_ignored_setting_check_or_exempt() -> None:
    nested = [f"{name}.{key}" for name, section in SECTIONS.items() for key in list_keys(section)]
    assert {*list_keys(Scenario), *nested} == {*CHANGES, *" ".join(EXEMPT.values()).split()}


@pytest.mark.slow
def test_distillation_setting_with_central_server_is_reported_as_ignored(tmp_path: Path) -> None:
    file = write_textbook_scenario(tmp_path, knowledge="distil")
    result = run_locally(file, "--no-report", out=tmp_path / "run")
    assert "note E843 knowledge has no effect" in result.out + result.err


@pytest.mark.parametrize(
    ("method", "ignored"),
    [
        ("gossip_lda", set()),
        ("local", {"privacy.epsilon"}),
        ("pooled", {"privacy.epsilon", "incidents"}),
    ],
)
def test_settings_that_the_plan_drops_are_reported_as_ignored(
    tmp_path: Path, method: str, ignored: set[str]
) -> None:
    keys = {
        "rounds": 1,
        "method": method,
        "topology": {"use": "ring", "twins": 3},
        "data": {"use": "synthetic_ct", "patients": 30, "slices": 1},
        "knowledge": "lda",
        "exchange": "records",
        "transfer": "head",
        "privacy": {"epsilon": 3},
        "incidents": [{"kind": "outage", "twin": "ct-01", "at": 0, "until": 1}],
    }
    federation = build_federation(load_scenario(write_scenario(tmp_path, keys)))
    notes = [finding.text for finding in federation.setting_findings]
    assert {key for key in ("privacy.epsilon", "incidents") if is_noted(key, notes)} == ignored


@pytest.mark.slow
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.slow_cases(6)
def test_config_key_is_reported_as_ignored_exactly_if_it_does_not_affect_the_run(
    tmp_path: Path, method: str
) -> None:
    # Mixing rules differ only if the twins have different numbers of neighbours.
    topology = {"use": "line", "twins": 4}
    if method == "gossip_robust":
        topology = {"use": "complete", "twins": 5}
    file = write_textbook_scenario(
        tmp_path,
        method=method,
        topology=topology,
        rounds=2,
        evaluate={"every": 2},
        pace="asynchronous" if method == "fedbuff" else "synchronous",
        cloud={"hybrid": {"every": 2}, "clustered": {"after": 1}}.get(method),
    )
    (tmp_path / "darken.py").write_text(
        "def darken(images, targets, generator):\n    return images / 2, targets\n"
    )
    original = load_scenario(file)
    assert not list_ignored_settings(original)
    baseline = record_run(original, tmp_path)
    assert baseline
    assert record_run(original, tmp_path) == baseline
    wrong = {}
    for key, value in CHANGES.items():
        try:
            changed = load_scenario(file, [f"{key}={value}"])
            if changed == original:
                continue
            run = record_run(changed, tmp_path)
        except ScenarioError:
            continue
        has_note = is_noted(key, list_ignored_settings(changed))
        if run == baseline and not has_note:
            wrong[key] = "silently ignored"
        # An ignored policy still changes the run if it displaces the method's own.
        if has_note and run != baseline and key not in METHODS[method].keys:
            wrong[key] = "false note"
    assert not wrong, str(wrong)
