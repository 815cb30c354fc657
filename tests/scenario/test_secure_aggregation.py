"""Secure aggregation in a scenario: refusals, and the counts of a run."""

from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest

from p2pftl.core.errors import ScenarioError
from p2pftl.core.events import MessageSent, RunPlanned, SecureSumAborted, SecureSumCompleted
from p2pftl.experiments.runner.exchange_check import ExchangeCheck
from p2pftl.policies.cloud.fedavg import FedAvg
from p2pftl.scenario.checks import find_conflicts
from p2pftl.scenario.load import load_scenario
from tests.support.runs import finished, run_locally, write_scenario

SECURE: dict[str, Any] = {
    "name": "secure",
    "seed": 3,
    "rounds": 2,
    "topology": {"use": "complete", "twins": 4},
    "secure_aggregation": {},
    "method": "gossip_exact",
    "data": {"use": "synthetic_ct", "patients": 24, "slices": 1, "size": 128},
    "training": {"batch": 4, "steps": 1},
    "transfer": "head",
    "pace": {"use": "synchronous", "deadline": 3},
}


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"method": "gossip"}, "E128.*secure_aggregation.*gossip_lda, gossip_exact or fedavg"),
        ({"method": "hybrid"}, "E128.*secure_aggregation"),
        ({"method": "clustered"}, "E128.*clustered needs each twin's model"),
        (
            {"method": "fedavg", "transfer": "head", "knowledge": "lda"},
            "E128.*knowledge.*several sums",
        ),
        ({"method": "fedavg", "codec": "int8"}, "E128.*codec"),
        ({"method": "fedavg", "pace": "asynchronous"}, "E128.*use pace: synchronous"),
        (
            {"method": "gossip_lda", "topology": {"use": "one_peer_exponential", "twins": 4}},
            "E128.*topology",
        ),
        ({"secure_aggregation": {"k": 5}}, "E131.*needs 5 sites, but only 4"),
    ],
)
def test_secure_aggregation_rejects_incompatible_settings(
    change: dict[str, Any], message: str, tmp_path: Path
) -> None:
    with pytest.raises(ScenarioError, match=message):
        load_scenario(write_scenario(tmp_path, SECURE, **change))


def test_secure_aggregation_group_size_error_points_to_cli_override(tmp_path: Path) -> None:
    file = write_scenario(tmp_path, SECURE, secure_aggregation={"k": 3})
    with pytest.raises(ScenarioError, match="E131") as raised:
        load_scenario(file, ["secure_aggregation.k=10"])
    assert raised.value.where.startswith("--set")


def test_secure_fedavg_does_not_inherit_closed_form_head_and_refuses_it(tmp_path: Path) -> None:
    file = write_scenario(tmp_path, SECURE, method="gossip_lda")
    assert load_scenario(file, method="fedavg").knowledge is None
    with pytest.raises(ScenarioError, match="several sums"):
        load_scenario(file, ["knowledge=lda"], method="fedavg")


def test_fedavg_subclass_does_not_inherit_secure_aggregation_support(tmp_path: Path) -> None:
    @dataclass(frozen=True)
    class Clipped(FedAvg):
        pass

    scenario = load_scenario(write_scenario(tmp_path, SECURE, method="fedavg"))
    assert scenario.cloud is not None
    changed = replace(scenario, cloud=replace(scenario.cloud, coordinator=Clipped()))
    assert [conflict.path for conflict in find_conflicts(changed, {})] == ["cloud"]


def test_run_is_degraded_when_90_percent_of_secure_sums_abort() -> None:
    check = ExchangeCheck(lockstep=True, incidents=())
    check(SecureSumCompleted(t=0, round=0, members=3))
    for _ in range(9):
        assert not check.reasons
        check(SecureSumAborted(t=0, round=0, reason="a member fell silent", silent=()))
    assert "9 sums because a member fell silent" in check.reasons[0]


@pytest.mark.parametrize("method", ["gossip_exact", "fedavg", "gossip_lda"])
@pytest.mark.slow
def test_secure_aggregation_run_counts_sums_and_matches_predicted_traffic(
    method: str, tmp_path: Path
) -> None:
    file = write_scenario(
        tmp_path, SECURE, method=method, transfer="full" if "lda" not in method else "head"
    )
    ran = run_locally(file, out=tmp_path / "run")
    assert ran.summary["secure_aggregation"] == {
        "completed": 4 if method == "gossip_lda" else 8,
        "mean_members": 4,
        "aborted": {},
        "aborted_by_twin": {},
    }
    for text in (ran.out, ran.page.partition("<h2")[0]):
        assert "not differentially private" in text
    predicted, sent = ran.of(RunPlanned)[0].facts["predicted"], ran.of(MessageSent)
    assert predicted["messages"] == pytest.approx(len(sent), rel=0.3)
    assert predicted["bytes"] == pytest.approx(sum(event.bytes for event in sent), rel=0.05)


@pytest.mark.slow
def test_predicted_size_of_secure_sum_includes_signed_flag_of_each_twin(tmp_path: Path) -> None:
    file = write_scenario(
        tmp_path,
        SECURE,
        method="gossip_lda",
        topology={"use": "exponential", "twins": 24},
        data=SECURE["data"] | {"patients": 192},
    )
    ran = run_locally(file, out=tmp_path / "run")
    predicted = ran.of(RunPlanned)[0].facts["predicted"]
    sizes = [event.bytes for event in ran.of(MessageSent)]
    assert predicted["message_bytes"] == pytest.approx(max(sizes), rel=0.01)
    # The number of small status messages is only estimated.
    assert predicted["bytes"] == pytest.approx(sum(sizes), rel=0.05)


@pytest.mark.slow
def test_secure_aggregation_gives_same_digest_on_ray_and_locally(tmp_path: Path) -> None:
    crash = [{"kind": "crash", "twin": "ct-02", "at": 0.7, "revive_after": 0.3}]
    topology = {"use": "complete", "twins": 5}
    file = write_scenario(tmp_path, SECURE, rounds=4, topology=topology, incidents=crash)
    local = run_locally(file, out=tmp_path / "local")
    assert local.summary["secure_aggregation"]["completed"]
    with TemporaryDirectory() as temporary:
        assert (
            finished(file, out=tmp_path / "ray", temporary=Path(temporary)).digest == local.digest
        )
