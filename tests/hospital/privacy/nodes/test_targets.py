"""`gossip_lda` for several labels and for regression, from the label table to the PACS."""

from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any

import pytest
import yaml

from examples.hospital.network import send_until_stored
from examples.hospital.pacs import TITLE, BuiltInPacs
from examples.hospital.scanners import SimulatedCt
from examples.hospital.sites import federate
from p2pftl.core import events
from p2pftl.core.utils.atomic_write import write_atomically
from p2pftl.hospital.membership.site import SITE_FILE
from tests.support.hospital.pacs_results import read_values
from tests.support.hospital.pacs_sites import fetch_answers
from tests.support.hospital.privacy_sites import PrivateSite, get_shared_heads, wait_for_rest

pytestmark = pytest.mark.slow

PATIENTS = 70  # so that ten of them train, and enough validate to beat chance
DOSES = {"native": 0, "contrast": 80}


def allow_exact_statistics(site: PrivateSite) -> None:
    settings = yaml.safe_load((site.folder / SITE_FILE).read_text())
    settings["limits"]["allow_non_private"] = True
    (site.folder / SITE_FILE).write_text(yaml.safe_dump(settings))


def send_studies(site: PrivateSite) -> None:
    scanner = SimulatedCt(site.station, size=32, slices=2)
    site.studies = [scanner.scan_patient(k, datetime.now(UTC)) for k in range(PATIENTS)]
    slices = [data for study in site.studies for data in study.objects[:2]]
    send_until_stored(slices, TITLE, site.address)


def write_targets(site: PrivateSite, *, knows_native: bool) -> None:
    site.wait("the studies", lambda: not site.count_studies().arriving)
    lines = ["StudyInstanceUID,contrast,native,dose"]
    for study in site.studies:
        native = int(study.label == "native") if knows_native else ""
        lines.append(f"{study.uid},{study.label == 'contrast':d},{native},{DOSES[study.label]}")
    write_atomically(site.home / "labels.csv", "\n".join(lines))
    site.wait("the labels", lambda: site.count_used() == PATIENTS)


def collect_answers(sites: Sequence[PrivateSite], *settings: str) -> list[tuple[str, Any]]:
    """Return the class and the reported values of the studies of a site that lacks one label."""
    north = sites[0]
    with BuiltInPacs(north.home.parent / "pacs", [], north.address) as pacs:
        for site in sites:
            site.create(answers=pacs.address if site is north else None)
            allow_exact_statistics(site)
        federation = federate(sites, "data.size=32", "data.classes=null", *settings)
        for site in sites:
            site.start(federation)
        for site in sites:
            send_studies(site)
        for site in reversed(sites):  # so that north's first model includes its peers
            write_targets(site, knows_native=site is not north)
        wait_for_rest(sites)
        north.wait("the answers", lambda: north.count_sent() >= PATIENTS)
        assert len(get_shared_heads(sites)) == 1
        assert north.list_events(events.RecordsMerged)[-1].used == len(sites)
        return [
            (study.label, read_values(fetch_answers(pacs, study.objects)[-1]))
            for study in north.studies[:10]
        ]


def test_site_sends_pacs_predictions_for_label_learnt_only_from_its_peer(
    sites: list[PrivateSite],
) -> None:
    settings = "task=multilabel", "data.targets=[contrast, native]", "topology.twins=2"
    answers = collect_answers(sites[:2], *settings)
    for name in ("contrast", "native"):
        is_right = [(values[f"p({name})"] > 0.5) == (label == name) for label, values in answers]
        assert sum(is_right) >= 8


def test_regression_after_secure_aggregation_sends_pacs_values_in_original_unit(
    sites: list[PrivateSite],
) -> None:
    task = "task={use: regression, mean: 30, deviation: 50}"
    answers = collect_answers(sites, task, "data.targets=[dose]", "secure_aggregation={}")
    errors = [abs(values["dose"] - DOSES[label]) for label, values in answers]
    assert sum(errors) / len(errors) < 20  # a constant answer is off by 40


def test_deployed_sites_agree_on_slice_pooling_per_label(sites: list[PrivateSite]) -> None:
    settings = "task=multilabel", "data.targets=[contrast, native]"
    answers = collect_answers(sites, *settings)
    assert sum((values["p(native)"] > 0.5) == (label == "native") for label, values in answers) >= 8
    latest = [event for site in sites for event in site.list_events(events.PoolingChosen)[-2:]]
    choices = sorted({(one.label, one.uses_key_slices, one.losses) for one in latest})
    assert [(label, len(losses)) for label, _, losses in choices] == [
        ("contrast", 2),
        ("native", 2),
    ]
