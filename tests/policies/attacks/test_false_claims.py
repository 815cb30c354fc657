"""Test attackers that seek extra weight through their header, layers or timing."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import events
from p2pftl.policies.aggregators import PushSum
from p2pftl.policies.attacks.interfaces import Attack
from p2pftl.policies.cloud.robust import RobustCloud
from p2pftl.policies.partners import NoPartners
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from p2pftl.twin.cloud_interfaces import Upload
from p2pftl.twin.merging import filter_uploads
from p2pftl.twin.security.update_filter import OPPOSED, TOO_MANY_SAMPLES
from p2pftl.twin.settings import CloudSettings
from p2pftl.twin.transport.messages import MessageHeader
from tests.support.policies.attacked_runs import ATTACKER, HONEST, make_run
from tests.support.policies.own_policies import SampleWeighted
from tests.support.toys import Outcome, Pull, simulate, toy
from tests.support.twin.filtered_model import ALL, LAYOUT, OWN


@dataclass(frozen=True)
class Claim(Attack):
    claims: dict[str, Any]

    def forge_header(self, header: MessageHeader) -> MessageHeader:
        return replace(header, **self.claims)


def has_attacker_won(outcome: Outcome) -> bool:
    """Return whether all honest twins ended with the weights that the attacker sent."""
    weights = slice(*Pull.layout.spans[0])
    sent = Pull(ATTACKER).initial_parameters()[weights]
    return all(np.allclose(outcome.vectors[name][weights], sent, atol=1e-4) for name in HONEST)


@pytest.mark.parametrize(
    ("exchange", "receivers"),
    [
        ({"aggregator": SampleWeighted()}, set(HONEST)),
        ({"cloud": CloudSettings(1, 9.0, 5.0), "partners": NoPartners()}, {"cloud"}),
    ],
    ids=["gossip", "cloud"],
)
def test_inflated_sample_count_is_rejected_by_peers_and_server(
    tmp_path: Path, exchange: dict[str, Any], receivers: set[str]
) -> None:
    def play_claim(samples: int, *, update_filter: bool) -> Outcome:
        listed = dict.fromkeys((ATTACKER, *HONEST), 10)
        run = make_run(
            Claim({"samples": samples}), update_filter=update_filter, max_samples=listed, **exchange
        )
        return simulate(run, tmp_path / f"{samples}-{update_filter}")

    assert has_attacker_won(play_claim(10**9, update_filter=False))
    assert not has_attacker_won(play_claim(10**9, update_filter=True))
    refusals = play_claim(11, update_filter=True).of(events.UpdateRefused)
    named = {(e.twin, e.sender) for e in refusals if e.reason == TOO_MANY_SAMPLES}
    assert named == {(name, ATTACKER) for name in receivers}


def test_maximum_claimed_sample_count_allows_for_newly_arriving_studies() -> None:
    quickstart = Path(__file__).parents[3] / "scenarios" / "quickstart.yaml"
    federation = build_federation(load_scenario(quickstart, ["arrivals={keep: 3}"]))
    most = 3 * len(federation.shards[ATTACKER].train)
    assert federation.settings.can_have_samples(ATTACKER, most)
    assert not federation.settings.can_have_samples(ATTACKER, most + 1)


def test_partial_upload_does_not_bypass_malicious_update_filter() -> None:
    uploads = dict.fromkeys(HONEST, Upload(OWN, ALL, 1))
    for factor, refused in ((-9, {ATTACKER: OPPOSED}), (1, {})):
        uploads[ATTACKER] = Upload(factor * OWN[1:], ((1, LAYOUT.size),), 1)
        assert filter_uploads(uploads, toy().settings, LAYOUT, None, is_strict=True) == refused


@pytest.mark.parametrize(("claim", "rule"), [("mass", PushSum())])
def test_push_sum_is_vulnerable_to_inflated_weight_claim(
    tmp_path: Path, claim: str, rule: object
) -> None:
    run = make_run(Claim({claim: 1e9}), aggregator=rule, update_filter=True)
    assert has_attacker_won(simulate(run, tmp_path))


def test_early_attacker_upload_does_not_make_honest_majority_miss_deadline(tmp_path: Path) -> None:
    cloud = CloudSettings(1, 9.0, 0.1)
    run = make_run(
        Claim({}), cloud=cloud, partners=NoPartners(), speeds={ATTACKER: 99.0}, update_filter=True
    )
    assert not has_attacker_won(simulate(run, tmp_path))


def test_early_attacker_upload_displaces_stragglers_unless_server_is_robust(tmp_path: Path) -> None:
    cloud = CloudSettings(1, 9.0, 0.01)
    speeds = {ATTACKER: 99.0} | {name: 1.0 + index / 2 for index, name in enumerate(HONEST)}
    run = make_run(Claim({}), cloud=cloud, partners=NoPartners(), speeds=speeds, update_filter=True)
    assert has_attacker_won(simulate(run, tmp_path / "mean"))
    assert not has_attacker_won(
        simulate(replace(run, coordinator=RobustCloud()), tmp_path / "robust")
    )
