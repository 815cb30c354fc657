"""Test that the organiser cannot infer a site's patient count from release thresholds."""

from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import codes, events
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.live_scenario import make_live_participant_factory
from p2pftl.hospital.membership.site import Site, open_site
from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.privacy.budget import make_ledger_opener
from p2pftl.hospital.received import PacsTwinFactory
from p2pftl.hospital.site_plan import plan_site, read_site_data
from p2pftl.twin.security.key_files import KeyFolder
from tests.support.hospital.federations import (
    list_events,
    list_last_merges,
    make_private,
    make_sites,
    run_federation,
)
from tests.support.hospital.nodes import (
    federate,
    p2pftl,
    read_error,
    read_fingerprint,
    write_pictures,
)
from tests.support.hospital.site_link import KEY, TWIN, add_series, read_keys, run_cycle

SCANNER = f"--scanner={TWIN}=CT1", "--caller=PACS", "--url=https://127.0.0.1:1"


def federate_for_scanner(sites_folder: Path, new_studies: int, **changes: Any) -> Any:
    """Make a private federation for north, which has a scanner and the default limits."""
    if not (sites_folder / "north").exists():
        write_pictures(sites_folder / "public", 0, learnable=True, count=100)
        (sites_folder / "north").mkdir()
        assert p2pftl(sites_folder / "north", "site", "init", "north", *SCANNER).exit_code == 0
    data = {"use": "dicom", "classes": ["a", "b"], "size": 16}
    live = {"new_studies": new_studies}
    return federate(
        sites_folder, sites="north", data=data, live=live, **make_private(sites_folder), **changes
    )


@pytest.mark.slow
def test_organiser_cannot_set_release_threshold_above_site_setting(tmp_path: Path) -> None:
    refusal = federate_for_scanner(tmp_path, 1, knowledge={"use": "lda", "min_patients": 37})
    assert read_error(refusal).startswith(codes.PRIVACY_LEAK)
    accept = "--accept", read_fingerprint(federate_for_scanner(tmp_path, 21))
    refusal = p2pftl(tmp_path, "site", "service", "lung.federation", "--site=north/site", *accept)
    assert read_error(refusal).startswith(codes.SITE_LIMIT)
    assert "limits.batch_patients" in read_error(refusal)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("new_studies", [1, 13])
def test_dp_training_starts_at_site_patient_threshold_not_organiser_threshold(
    tmp_path: Path, new_studies: int
) -> None:
    fingerprint = read_fingerprint(federate_for_scanner(tmp_path, new_studies))
    site = open_site(tmp_path / "north/site")
    admission = validate_and_ask_consent(
        site, tmp_path / "lung.federation", lambda rows: fingerprint
    )
    terms, found = admission.file.terms, read_site_data(admission.file, site, admission.folder)
    plan = plan_site(admission.file, found, lambda function: function()).twins[TWIN]
    keys = KeyFolder(admission.members.make_key_ring(), folder=site.keys_folder)
    factory = replace(
        make_live_participant_factory(plan, keys, terms.outline, site=site.folder),
        open_ledger=make_ledger_opener(site, plan, TWIN, terms.fingerprint),
    )
    link: Any = PacsTwinFactory(factory, Site(site.folder, site.config))(TWIN).device_link
    seen = []
    with closing(site.open_store()) as store:
        for patient in range(22):
            add_series(store, patient)
            seen.append(link.check_for_new_studies())
    assert seen == [False] * 19 + [True] * 3


def test_new_patients_join_training_only_in_full_release_batches(
    tmp_path: Path,
) -> None:
    with closing(StudyStore(tmp_path, KEY)) as store, closing(StudyStore(tmp_path, KEY)) as own:
        link, sizes = LiveScannerLink(TWIN, own, read_keys, 1, by_mask=False, batch_patients=3), []
        for patient in range(7):
            add_series(store, patient)
            sizes.append((link.check_for_new_studies(), len(run_cycle(link))))
        assert [size for _, size in sizes] == [0, 0, 3, 3, 3, 6, 6]
        assert [patient for patient, (is_news, _) in enumerate(sizes) if is_news] == [2, 5]
        add_series(store, 7, 8)
        store.query("UPDATE series SET patient = 'p0' WHERE key IN ('7', '8')")  # follow-ups
        assert not link.check_for_new_studies()


@pytest.mark.slow
def test_dp_statistics_are_released_even_below_minimum_patient_count(
    tmp_path: Path,
) -> None:
    make_sites(tmp_path)
    data = {"use": "images", "classes": ["healthy", "ill"], "size": 16}
    run_federation(tmp_path, **make_private(tmp_path), data=data | {"test": 0.6, "validation": 0.5})
    trained = [event.train for event in list_events(tmp_path, events.TwinReady)]
    assert min(trained) < open_site(tmp_path / "north/site").config.limits.min_patients
    assert [event.used for event in list_last_merges(tmp_path)] == [3] * 3
