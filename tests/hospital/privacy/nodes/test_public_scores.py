"""Three sites that receive studies by DICOM measure the public model's AUROC."""

import json
import re
import shlex

import pytest

from p2pftl.core import events
from tests.support.hospital.pacs_sites import get_labels
from tests.support.hospital.privacy_sites import PrivateSite, federate_privately
from tests.support.hospital.releases import check_releases
from tests.support.hosts.namespaces import ROOT

pytestmark = pytest.mark.slow
PATIENTS = 50


def test_dp_evaluation_spends_test_patients_budget_once_and_model_can_be_exported(
    sites: list[PrivateSite],
) -> None:
    for site in sites:
        site.create(answers=None)
        file = site.folder / "site.yaml"
        file.write_text(file.read_text().replace("batch_patients: 10", "share_scores: true"))
    settings = "secure_aggregation={}", "live.new_studies=null", "privacy.evaluate=true", "rounds=2"
    federation = federate_privately(sites, *settings)
    for site in sites:
        site.start(federation)
    for site in sites:
        site.add_patients(PATIENTS)
        site.write_labels(get_labels(site.studies))
        site.wait("the labels", lambda site=site: not site.count_studies().waiting)  # type: ignore[misc]
        site.run("site", "seal", "--yes")
    north = sites[0]
    north.wait("the end", lambda: all(site.list_events(events.RunFinished) for site in sites))

    released = check_releases(sites)
    for site in sites:
        ready = site.list_events(events.TwinReady)[-1]
        assert ready.test > 0
        assert released.count_images(site.twin).total() == ready.train + ready.test
        assert site.count_booked() == ready.train + ready.test
    (options,) = re.findall(
        r"\$ p2pftl export \S+ (.*)", (ROOT / "docs/how-to/publish.md").read_text()
    )
    north.wait("the summary", lambda: any(north.folder.glob("*/summary.json")))
    north.run("export", next(north.folder.glob("*/summary.json")).parent, *shlex.split(options))
    card = json.loads((north.home / "paper/consortium.json").read_text())
    assert card["evaluation"]["members"] == [site.twin for site in sites]
