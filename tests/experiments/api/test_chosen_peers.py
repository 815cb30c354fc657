"""Selections and the measurements of the twins' models, as a user runs them."""

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy

import p2pftl
from examples.dac import Dac
from p2pftl.errors import P2pftlError
from p2pftl.policies import make_generator
from tests.support.runs import ROOT, run_in_new_process, run_locally, write_scenario

NAMES = tuple("abcdef")
EVERYTHING = ["consensus", "average", "sites", "peers"]
SCENARIO = {
    "seed": 1,
    "rounds": 4,
    "topology": {"use": "complete", "twins": 4},
    "data": {"use": "synthetic_ct", "patients": 24, "slices": 1, "size": 128},
    "training": {"batch": 4, "steps": 2},
    "partners": "evidence",
    "evaluate": {"measure": EVERYTHING},
}


def draw_sites(seed, count=40):
    """The last two sites swap the labels."""
    generator = torch.Generator().manual_seed(seed)
    inputs = [torch.randn(count + 4 * k, 3, generator=generator) for k in range(6)]
    return {NAMES[k]: (x, ((x[:, 0] > 0) != (k > 3)).long()) for k, x in enumerate(inputs)}


def build_zeros():
    network = nn.Linear(3, 2, bias=False)
    nn.init.zeros_(network.weight)
    return network


def run(out, **keys):
    training = {"batch": 100, "lr": 0.5, "momentum": 0.0, "loss": "cross_entropy"}
    options = {"data": draw_sites(0), "test": draw_sites(1), "validation": 0, "training": training}
    options |= {"topology": "complete", "seed": 1, "report": False, "quiet": True}
    return p2pftl.run(model=build_zeros(), out=out, **(options | keys))


def read_models(finished):
    return torch.stack([finished.twin(name).model().weight.detach() for name in NAMES])


def run_plain_dac(rounds, k, tau):
    sites = draw_sites(0)
    models = {name: torch.zeros(2, 3) for name in NAMES}
    measured, estimated = ({name: {} for name in NAMES} for _ in range(2))
    for number in range(rounds):
        for name, (x, y) in sites.items():
            weight = models[name].clone().requires_grad_()
            cross_entropy(x @ weight.T, y).backward()
            models[name] = (weight - 0.5 * weight.grad).detach()
        trained, told = dict(models), {name: dict(own) for name, own in measured.items()}
        for name, (x, y) in sites.items():
            others = [one for one in NAMES if one != name]
            known = estimated[name] | measured[name]
            noise = make_generator(1, "selection plan", name, number).gumbel(size=5)
            logits = tau * np.array([known.get(one, 0.0) for one in others])
            peers = [others[place] for place in np.argsort(logits + noise)[-k:]]
            for peer in peers:
                measured[name][peer] = 1 / cross_entropy(x @ trained[peer].T, y).item()
            for peer in sorted(peers, key=measured[name].get):
                estimated[name] |= told[peer]
            sizes = {one: len(sites[one][1]) for one in (name, *peers)}
            models[name] = sum(n * trained[one] for one, n in sizes.items()) / sum(sizes.values())
    return torch.stack([*models.values()])


@pytest.mark.slow
def test_dac_example_is_short_and_equals_a_plain_script(tmp_path):
    assert len((ROOT / "examples/dac.py").read_text().splitlines()) <= 30
    found = read_models(run(tmp_path, rounds=8, partners=Dac(k=2, tau=3.0)))
    torch.testing.assert_close(found, run_plain_dac(8, 2, 3.0), atol=1e-5, rtol=0)


@pytest.mark.slow
def test_evidence_separates_conflicting_labels_and_the_measurements_show_it(tmp_path):
    finished = run(tmp_path, rounds=8, partners="evidence", evaluate={"measure": EVERYTHING})
    curves = finished.curves
    models = read_models(finished)
    distance = curves[curves.metric == "consensus_distance"]
    assert [*distance["round"]] == [*range(1, 9)]
    expected = (models - models.mean(0)).square().sum().item() / 6
    assert distance.value.iloc[-1] == pytest.approx(expected, rel=1e-5)
    tests = draw_sites(1)
    accuracy = curves[(curves.metric == "accuracy") & (curves["round"] == 8)]
    accuracy = accuracy.set_index(["twin", "split"]).value
    for name, model in (("a", models[0]), ("f", models[5])):
        x, y = tests["b"]
        hits = (x @ model.T).argmax(1) == y
        assert accuracy[name, "test at b"] == pytest.approx(hits.sum().item() / 44, abs=1e-5)
    assert accuracy["a", "test at b"] > 0.8 > 0.2 > accuracy["f", "test at b"]
    x, y = map(torch.cat, zip(*tests.values(), strict=True))
    hits = (x @ models.mean(0).T).argmax(1) == y
    assert accuracy["average", "average_test"] == pytest.approx(
        hits.float().mean().item(), abs=1e-5
    )
    heard = curves[(curves.split == "merge") & (curves.twin == "a")].groupby("metric").value.sum()
    assert heard.reindex(["e", "f"]).sum() < 0.01 * heard.sum()
    names = {"consensus_distance", "accuracy_of_average", "accuracy_by_site", "merge_weights"}
    assert names <= finished.figures.keys()


@pytest.mark.slow
def test_measurements_change_no_digest_and_are_absent_unless_named(tmp_path):
    plain = run(tmp_path / "a", rounds=2)
    measured = run(tmp_path / "b", rounds=2, evaluate={"measure": EVERYTHING})
    assert plain.summary["digest"] == measured.summary["digest"]
    assert "measurements" not in plain.summary
    assert {*plain.curves.split} == {"train", "test"}
    assert measured.summary["measurements"]["rounds"][0]["consensus_distance"] < 1e-12


@pytest.mark.slow
@pytest.mark.charts
def test_comparison_shows_the_measurements_of_each_variant(tmp_path):
    file = write_scenario(tmp_path, SCENARIO, partners=None, rounds=2)
    p2pftl.compare(file, methods=["gossip", "local"], seeds=1, out=tmp_path / "c", quiet=True)
    charts = (tmp_path / "c/charts.json").read_text()
    for name in ("consensus_distance", "_of_average", "_by_site_local", "merge_weights_gossip"):
        assert f'{name}"' in charts
    assert "Consensus distance by round" in (tmp_path / "c/compare.html").read_text()


@pytest.mark.slow
@pytest.mark.ray
def test_ray_one_process_and_a_resume_agree_through_an_outage_and_a_crash(tmp_path):
    incidents = [
        {"kind": "outage", "twin": "ct-02", "at": 0.5, "until": 1.0},
        {"kind": "crash", "twin": "ct-03", "at": 0.9, "revive_after": 0.2},
    ]
    file = write_scenario(tmp_path, SCENARIO, rounds=8, incidents=incidents)
    whole = run_locally(file, "--no-report", out=tmp_path / "whole")
    half = run_locally(file, "--no-report", "--set", "rounds=5", out=tmp_path / "half").folder
    resumed = run_locally(half, "--no-report", "--resume", "--set", "rounds=8", out=half)
    assert resumed.parameters == whole.parameters != {}
    assert resumed.summary["measurements"] == whole.summary["measurements"]
    on_ray = run_in_new_process("run", file, "--no-report", "--out", tmp_path / "ray")
    assert f"digest {whole.digest}" in on_ray.stdout, on_ray.stderr
    assert p2pftl.open(tmp_path / "ray").summary["measurements"] == whole.summary["measurements"]
    assert whole.summary["learnt_from"]["is_exact"]


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"privacy": {"epsilon": 8}}, "depends on a twin's patients"),
        ({"pace": "asynchronous"}, "asynchronous twins merge"),
        ({"aggregator": "median"}, "uses no weights"),
        ({"mixing": "uniform"}, "sets the weights"),
        ({"exchange": "tree"}, "partners"),
        ({"topology": {"use": "one_peer_exponential", "twins": 4}}, "one-way edges"),
        ({"method": "fedbuff", "partners": None, "pace": "synchronous"}, "different rounds"),
    ],
)
def test_settings_that_do_not_fit_are_refused_with_the_reason(tmp_path, changes, problem):
    with pytest.raises(P2pftlError, match=problem):
        p2pftl.run(write_scenario(tmp_path, SCENARIO, **changes), out=tmp_path / "run")


def test_live_site_refuses_a_choice_that_depends_on_patients(tmp_path):
    file = write_scenario(tmp_path, SCENARIO, evaluate=None)
    refused = run_locally(file, "--live", out=tmp_path / "run")
    assert refused.code == 2
    assert "depends on a site's patients" in " ".join(refused.err.split())
