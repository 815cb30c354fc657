"""Trained heads on frozen features: standardisation, convergence and fair comparisons."""

from dataclasses import replace

import numpy as np
import pytest
import yaml
from PIL import Image
from safetensors.numpy import load_file, save_file

import p2pftl
from p2pftl.core import codes
from p2pftl.experiments.comparison.bounds import make_reference_variant
from p2pftl.experiments.comparison.methods import load_methods
from p2pftl.hospital.live_scenario import make_live_participant_factory, make_scenario_summary
from p2pftl.learning.config import CLASSIFICATION_METRICS, ModelSpec
from p2pftl.learning.interfaces import CurrentData
from p2pftl.learning.networks.build import build_model
from p2pftl.learning.standardisation import (
    DISCLOSURE,
    LENGTH,
    STATISTICS,
    compute_scaling,
    find_standardised_head,
)
from p2pftl.reporting.results.validation import describe_late_gain
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.plan import compile_plan
from p2pftl.twin.security.keys import KeyStore


@pytest.fixture(scope="module")
def file(tmp_path_factory):
    """A scenario whose classes differ by far less than the features' mean."""
    folder, generator = tmp_path_factory.mktemp("probe"), np.random.default_rng(0)
    for k in range(80):
        (place := folder / "data" / "ab"[k % 2]).mkdir(parents=True, exist_ok=True)
        pixels = generator.integers(200, 204, (16, 16), np.uint8) + 2 * (k % 2)
        Image.fromarray(pixels).save(place / f"{k}.png")
    network = build_model(ModelSpec(image_size=16), 2, 0)
    save_file(network.layout.unflatten(network.to_vector()), folder / "w.safetensors")
    values = {"seed": 1, "rounds": 3, "topology": {"use": "ring", "twins": 3}, "transfer": "head"}
    values["data"] = {"use": "images", "path": "data", "size": 16}
    (folder / "s.yaml").write_text(yaml.dump(values | {"model": {"weights": "w.safetensors"}}))
    return folder / "s.yaml"


def build_tasks(plan, min_patients=1):
    keys = KeyStore.generate(plan.names)
    factory = make_live_participant_factory(
        plan, keys, make_scenario_summary(plan), min_patients=min_patients
    )
    return [factory.build_task(name, factory.read_cohorts(name)) for name in plan.shards]


def get_statistics(task, vector):
    return [task.layout.unflatten(vector)[f"head.{name}"] for name in STATISTICS]


@pytest.mark.parametrize(
    "settings",
    [
        *({"method": name} for name in ("fedavg", "gossip", "gossip_exact", "local", "pooled")),
        *({"method": name} for name in ("scaffold", "def_kt", "fedavgm", "gossip_robust")),
    ],
    ids=str,
)
@pytest.mark.slow
def test_head_on_standardised_features_learns_and_exports_without_statistics(
    file, tmp_path, settings
):
    run = p2pftl.run(file, out=tmp_path, quiet=True, report=False, **settings)
    assert run.summary["mean"]["accuracy"] > 0.9
    answers = run.twin(run.twins[0]).predict(file.parent / "data/b")  # checked against the run
    assert (answers["prediction"] == "b").mean() > 0.9
    saved = load_file(tmp_path / "models" / f"{run.twins[0]}.safetensors")
    assert not any(name.endswith(STATISTICS) for name in saved)


@pytest.mark.slow
def test_unstandardised_head_underfits_and_unconverged_run_warns(file, tmp_path):
    options = {"quiet": True, "report": False}
    plain = p2pftl.run(file, out=tmp_path / "a", transfer={"standardise": False}, **options)
    assert plain.summary["mean"]["loss"] > 0.6
    slow = p2pftl.run(file, out=tmp_path / "b", training={"lr": 0.002}, **options)
    assert codes.NOT_CONVERGED in [finding.code for finding in slow.findings]


def test_averaged_feature_statistics_match_pooled_data_despite_untrained_twin(file):
    tasks = build_tasks(compile_plan(load_scenario(file)))
    vectors = [task.train_locally(task.start, 0, CurrentData(), None).vector for task in tasks]
    merged = np.average([*vectors, tasks[0].start], 0, [*(task.samples for task in tasks), 50])
    mean, factor = compute_scaling(*get_statistics(tasks[0], merged))
    features = np.concatenate([t.embed_images(t.start, t.cohorts["train"], 0) for t in tasks])
    np.testing.assert_allclose(mean, features.mean(0), atol=1e-6)
    varying = np.mean(features.var(0) > 0)
    assert np.linalg.norm(features.std(0) * factor) == pytest.approx(LENGTH * varying**0.5, 0.15)


def test_feature_statistics_do_not_leak_single_patient_when_peer_resets_them(file):
    plan = compile_plan(load_scenario(file))
    assert DISCLOSURE in make_scenario_summary(plan).disclosure
    task = build_tasks(plan, min_patients=10)[0]

    def ask(patients):
        data = replace(
            CurrentData(), cohorts={"train": task.cohorts["train"].select(range(patients))}
        )
        return get_statistics(task, task.train_locally(task.start, 0, data, None).vector)[0]

    assert not ask(9).any()
    assert ask(15).any()
    np.testing.assert_array_equal(ask(15), ask(16))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("secure", "is_shown"), [("null", True), ("{}", False)])
def test_secure_aggregation_hides_feature_mean_of_late_joining_site(file, secure, is_shown):
    scenario = load_scenario(file, ["method=fedavg", f"secure_aggregation={secure}"])
    *early, late = build_tasks(compile_plan(scenario))

    def train(task, vector, round):
        return task.train_locally(vector, round, CurrentData(), None).vector

    first = np.mean([train(task, task.start, 0) for task in early], 0)
    second = np.mean([*(train(task, first, 1) for task in early), train(late, late.start, 1)], 0)
    secret = late.embed_images(late.start, late.cohorts["train"], 0).mean(0)
    solved = late.layout.unflatten(3 * second - 2 * first).values()
    found = [np.allclose(one, secret, atol=1e-5) for one in solved if one.shape == secret.shape]
    assert any(found) == is_shown


@pytest.mark.slow
def test_baselines_of_secure_aggregation_run_skip_feature_standardisation(file, tmp_path):
    def summarize(name, **settings):
        return p2pftl.run(file, out=tmp_path / name, quiet=True, report=False, **settings).summary

    plain = summarize("plain", method="local", transfer={"standardise": False})
    secure = summarize("secure", method="fedavg", secure_aggregation={}, local_baseline=True)
    assert secure["local_baseline"]["mean"]["loss"] == pytest.approx(plain["mean"]["loss"])
    scenario = load_scenario(file, ["method=fedavg", "secure_aggregation={}"])
    for row in (make_reference_variant(name, scenario, file) for name in ("local", "pooled")):
        assert find_standardised_head(compile_plan(row.scenario).layout) is None


@pytest.mark.parametrize(
    "setting", ["privacy={epsilon: 8}", "model.head=true", "method=gossip_lda"]
)
def test_feature_standardisation_is_off_for_dp_pretrained_and_lda_heads(file, setting):
    assert find_standardised_head(compile_plan(load_scenario(file, [setting])).layout) is None


@pytest.mark.parametrize(
    ("losses", "is_flagged"),
    [([0.7, 0.6, 0.5], True), ([0.7, 0.5, 0.499], False), ([0.4, 0.9, 0.5], False), ([], False)],
)
def test_convergence_check_warns_when_loss_still_improves_in_last_rounds(losses, is_flagged):
    history = {round: {"a": {"loss": loss}} for round, loss in enumerate(losses)}
    assert bool(describe_late_gain(history, CLASSIFICATION_METRICS["loss"])) == is_flagged


@pytest.mark.parametrize(
    ("scores", "is_flagged"),
    [
        ([0.5, 0.6, 0.7, 0.74, 0.77, 0.8, 0.82, 0.83], True),
        ([0.5, 0.8, 0.7, 0.8, 0.72, 0.79, 0.74, 0.83], False),
        ([0.85, 0.852, 0.851, 0.856], False),
    ],
    ids=["rising", "wandering", "flat"],
)
def test_convergence_check_takes_no_lucky_last_score_for_progress(scores, is_flagged):
    history = {round: {"a": {"accuracy": score}} for round, score in enumerate(scores)}
    assert bool(describe_late_gain(history, CLASSIFICATION_METRICS["accuracy"])) == is_flagged


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ([], (True, 200, True)),
        (["rounds=3", "stop=null"], (True, 3, False)),
        (["privacy={epsilon: 8}"], (True, 30, False)),
        (["knowledge=lda"], (False, 3, False)),
    ],
)
def test_fedavg_gets_more_rounds_and_early_stopping_when_compared_with_lda(
    file, settings, expected
):
    rows = load_methods(file, ["method=gossip_lda", *settings], "gossip_lda,fedavg,local")
    lda, fedavg, local = (
        (r.scenario.trains_linear_probe, r.scenario.rounds, bool(r.scenario.stop)) for r in rows
    )
    assert (lda, fedavg, local) == ((False, 3, False), expected, lda)
