"""Federations with privacy or a secure sum, from `federate` to the models, in this process."""

import json
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes, events
from p2pftl.experiments.runner.model_card import STAYS_AT_SITE
from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.membership.decisions import DecisionStore, DeclinedExperiment
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.twin.secure_aggregation.contributor import Contributor
from tests.support.cases import slow
from tests.support.hospital.federations import (
    LDA,
    SITES,
    list_events,
    list_last_merges,
    make_private,
    make_sites,
    run_federation,
)
from tests.support.hospital.nodes import federate, p2pftl, read_error

SECURE: dict[str, Any] = {"secure_aggregation": {}, "pace": {"use": "synchronous", "deadline": 30}}


def describe_budgets(sites_folder: Path) -> list[str]:
    return [describe_budget(open_site(sites_folder / name / "site")) for name in SITES]


@pytest.mark.slow
@pytest.mark.parametrize("is_secure", [True, slow(False)])
def test_dp_federation_sends_no_exact_counts_scores_hashes_or_timings(
    is_secure: bool, tmp_path: Path
) -> None:
    make_sites(tmp_path)
    changes = make_private(tmp_path) | (SECURE if is_secure else {})
    traffic = run_federation(tmp_path, **changes)

    merges = list_last_merges(tmp_path)
    assert [(event.head, event.used) for event in merges] == [(merges[0].head, 3)] * 3
    assert all("spent up to 3" in line for line in describe_budgets(tmp_path))
    assert ("subtotal" if is_secure else "record") in {head["kind"] for head in traffic.headers}
    assert {header["samples"] for header in traffic.headers} == {1}
    twins = [twin for status in traffic.statuses for twin in status.twins.values()]
    assert {(twin.train, twin.scores, twin.model, twin.busy_seconds) for twin in twins} == {
        (0, (), "", 0)
    }
    assert {twin.epsilon for twin in twins if twin.state == "done"} == {3}
    (run,) = tmp_path.glob("south/site/lung-*")
    assert "reveals its embeddings" not in (run / "report.html").read_text()
    weights = {"backbone": "compact", "weights": str(run / "models/ct-02.safetensors")}
    assert read_error(federate(tmp_path, model=weights)).startswith(codes.PRIVACY_LEAK)


@pytest.mark.slow
def test_patients_shared_by_two_twins_are_charged_once_in_secure_aggregation(
    tmp_path: Path,
) -> None:
    make_sites(tmp_path, north=["--twin=ct-04=ct"])
    topology = {"use": "complete", "twins": 4}
    run_federation(tmp_path, **make_private(tmp_path), **SECURE, topology=topology)

    assert not list_events(tmp_path, events.SecureSumAborted)
    assert len(list_events(tmp_path, events.SecureSumCompleted)) == 4
    assert len({event.head for event in list_last_merges(tmp_path)}) == 1
    assert "spent up to 3 at" in describe_budgets(tmp_path)[0]
    # An export does not hide what the model holds.
    (run,) = tmp_path.glob("south/site/lung-*")
    assert STAYS_AT_SITE in p2pftl(tmp_path, "export", run, "--format=safetensors").output
    weights = {"backbone": "compact", "weights": str(run / "models/complete/ct-02.safetensors")}
    refusal = federate(tmp_path, model=weights, topology=topology)
    assert read_error(refusal).startswith(codes.PRIVACY_LEAK)


@pytest.mark.slow
@pytest.mark.parametrize("method", ["gossip_lda", "gossip_exact", "fedavg"])
def test_secure_aggregation_without_noise_is_recorded_as_non_private(
    method: str, tmp_path: Path
) -> None:
    make_sites(tmp_path, "--allow-non-private", north=["--cloud"] * (method == "fedavg"))
    changes = LDA if method == "gossip_lda" else {"method": method}
    traffic = run_federation(tmp_path, **changes, **SECURE)

    assert not list_events(tmp_path, events.SecureSumAborted)
    sums = [e for e in list_events(tmp_path, events.SecureSumCompleted) if e.twin != "cloud"]
    assert [event.members for event in sums] == [3] * (3 if method == "gossip_lda" else 6)
    assert all("without differential privacy" in line for line in describe_budgets(tmp_path))
    if method == "gossip_lda":
        assert len({event.head for event in list_last_merges(tmp_path)}) == 1
    else:
        assert len({event.model for event in list_events(tmp_path, events.TwinDone)}) == 1
    # Without privacy these do leave, so the test of private statistics can see them.
    twins = [twin for status in traffic.statuses for twin in status.twins.values()]
    assert any(twin.train and twin.scores and twin.model and twin.busy_seconds for twin in twins)


@pytest.mark.slow
def test_sites_publish_same_model_and_charge_test_patients_only_with_consent(
    tmp_path: Path,
) -> None:
    make_sites(tmp_path)
    settings = tmp_path / "west/site/site.yaml"
    settings.write_text(settings.read_text().replace("share_scores: true", "share_scores: false"))
    changes = make_private(tmp_path) | SECURE
    changes["privacy"]["evaluate"] = True
    traffic = run_federation(tmp_path, **changes)

    ready = {e.twin: e for e in list_events(tmp_path, events.TwinReady) if e.train}
    for twin, budget in zip(sorted(ready), describe_budgets(tmp_path), strict=True):
        charged = ready[twin].train + (0 if twin == "ct-03" else ready[twin].test)
        assert f" {charged} patients spent up to 3 at" in budget
    assert not any(twin.scores for status in traffic.statuses for twin in status.twins.values())
    files = sorted(tmp_path.glob("*/site/lung-*/models/public/consortium.safetensors"))
    assert [file.read_bytes() for file in files] == [files[0].read_bytes()] * 3
    p2pftl(tmp_path, "export", files[0].parents[2], "--public", "--format=safetensors", "--out=.")
    card = json.loads((tmp_path / "consortium.json").read_text())
    assert card["privacy"]["members"] == {"ct-01": "north", "ct-02": "south", "ct-03": "west"}
    assert card["evaluation"]["members"] == ["ct-01", "ct-02"]


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["store_sum_result", "volunteer_for_round"])
def test_site_that_declines_between_the_two_sums_releases_no_test_patient(
    moment: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """West declines on receiving the first total, or after the roll call of the second sum."""
    names = *SITES, "east"
    make_sites(tmp_path, names=names)
    step = getattr(Contributor, moment)

    def decline_after_step(self: Contributor, *arguments: Any) -> Any:
        result = step(self, *arguments)
        if self.twin.name == "ct-03" and self.state.totals:
            west = find_experiment(open_site(tmp_path / "west/site"), None)
            declined = DeclinedExperiment(fingerprint=west.terms.fingerprint, cards=())
            DecisionStore(west.site.folder, west.site.experiment).record_decline(declined)
        return result

    monkeypatch.setattr(Contributor, moment, decline_after_step)
    changes = make_private(tmp_path) | SECURE
    changes["privacy"]["evaluate"] = True
    run_federation(tmp_path, names, **changes, topology={"use": "complete", "twins": 4})

    ready = {e.twin: e for e in list_events(tmp_path, events.TwinReady) if e.train}
    north, _, west = describe_budgets(tmp_path)
    assert f" {ready['ct-01'].train + ready['ct-01'].test} patients" in north
    assert f" {ready['ct-03'].train} patients" in west
    assert {event.used for event in list_last_merges(tmp_path)} == {4}
    assert "2 sums are complete" in p2pftl(tmp_path / "north", "site", "status").output
    scores = list_events(tmp_path, events.ScoresSummed)
    assert {(one.members, one.problem) for one in scores} == {(("ct-01", "ct-02", "ct-04"), "")}
