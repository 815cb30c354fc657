"""Test that only the cohort which the operator has sealed can be released."""

import re
import shutil
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core import codes, events
from p2pftl.data.cohort import Cohort
from p2pftl.data.patients import make_sample_identity
from p2pftl.hospital.admission import find_run_folder
from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.membership.decisions import DecisionStore, DeclinedExperiment, Seal
from p2pftl.hospital.membership.site import create_site, open_site
from p2pftl.hospital.organiser import get_today
from p2pftl.hospital.pacs.pull_problems import describe_pull_problems, record_pull_problems
from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.pacs.store import StudyStore
from p2pftl.hospital.pacs.training_data import select_series
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.hospital.privacy.sealed_cohort import CohortSealTracker, get_sealed_data_hashes
from p2pftl.hospital.privacy.twin_ledger import PrivacyCharge, TrainingPatients, TwinLedger
from p2pftl.hospital.site_plan import reload_twin_data
from tests.support.hospital.federations import list_events, make_private
from tests.support.hospital.nodes import (
    find_free_port,
    name_patients,
    p2pftl,
    read_error,
    write_pictures,
)
from tests.support.hospital.single_site import edit, init, join
from tests.support.hospital.site_link import KEY, TWIN, add_series, read_keys, run_cycle, set_label

LOADED = frozenset({b"first", b"second"})
START_PULL = "INSERT INTO requests VALUES ('series', 'study', 0, this_experiment())"


@pytest.mark.parametrize(
    ("sealed", "is_declined", "is_released"),
    [
        pytest.param({TWIN: LOADED}, False, True, id="sealed"),
        pytest.param(None, False, False, id="unsealed"),
        pytest.param({"ct-02": LOADED}, False, False, id="other twin"),
        pytest.param({TWIN: LOADED | {b"third"}}, False, False, id="files added since the start"),
        pytest.param({TWIN: LOADED - {b"first"}}, False, False, id="files removed since the start"),
        pytest.param({TWIN: LOADED}, True, False, id="declined during the round"),
    ],
)
def test_privacy_ledger_blocks_patients_if_cohort_unapproved_or_experiment_declined(
    tmp_path: Path, sealed: dict[str, frozenset[bytes]] | None, is_declined: bool, is_released: bool
) -> None:
    site = create_site(tmp_path / "site", {"name": "north", "via": ["south"], "twins": {TWIN: {}}})
    decisions = DecisionStore(site.folder, "lung")
    seal = CohortSealTracker(decisions, TWIN, loaded=LOADED)
    charge = PrivacyCharge("lung", ("a", "b"), 3, 1e-5, is_batched=True)
    ledger = TwinLedger(site, charge, TrainingPatients(), TWIN, seal)
    identities = tuple(make_sample_identity([image.decode()], [image]) for image in LOADED)
    cohort = Cohort(np.zeros((2, 1, 1), np.uint8), np.arange(2), "grey", identities=identities)
    if sealed:
        decisions.record_cohort_seal(Seal(digests=sealed))
    seal.refresh()
    seal.begin_round()
    if is_declined:
        decisions.record_decline(DeclinedExperiment(fingerprint=bytes(32), cards=()))

    assert ledger.mask_unreleased_images(cohort).any() == is_released
    assert ledger.charge_privacy_budget(cohort, np.ones(2, np.bool_), b"") == is_released


def test_scans_added_or_relabelled_after_cohort_approval_are_excluded(tmp_path: Path) -> None:
    with closing(StudyStore(tmp_path, KEY)) as store, closing(StudyStore(tmp_path, KEY)) as own:
        link = LiveScannerLink(TWIN, own, read_keys, 1, by_mask=False, batch_patients=2)
        add_series(store, 1, 2, 3)
        link.restrict_to_sealed_cohort(get_sealed_data_hashes(None, TWIN))
        assert run_cycle(link) == set()
        digests = {TWIN: frozenset(one.digest for one in select_series(store, TWIN, by_mask=False))}
        link.restrict_to_sealed_cohort(get_sealed_data_hashes(Seal(digests=digests), TWIN))
        add_series(store, 4, 5)
        set_label(store, "s3", "b")
        assert run_cycle(link) == {"1", "2"}
        link.restrict_to_sealed_cohort(
            get_sealed_data_hashes(Seal(digests=digests, is_continuous=True), TWIN)
        )
        assert len(run_cycle(link)) == 5


def test_continuous_learning_waits_until_pacs_download_finishes(tmp_path: Path) -> None:
    with closing(StudyStore(tmp_path, KEY)) as store, closing(StudyStore(tmp_path, KEY)) as own:
        link = LiveScannerLink(TWIN, own, read_keys, 1, by_mask=False, batch_patients=20)
        store.query(START_PULL)
        add_series(store, *range(30))
        assert run_cycle(link) == set()
        add_series(store, *range(30, 92))
        store.query("DELETE FROM requests")
        assert len(run_cycle(link)) == 92


@pytest.mark.slow
def test_cohort_approval_is_refused_if_empty_or_during_pacs_download(tmp_path: Path) -> None:
    init(tmp_path)
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    pacs = {"callers": ["PACS"], "listen": f"127.0.0.1:{find_free_port()}"}
    edit(tmp_path, twins={TWIN: {"scanner": {"station": "CT01"}}}, pacs=pacs)
    data = {"use": "dicom", "classes": ["a", "b"], "size": 16}
    join(tmp_path, **make_private(tmp_path), data=data, live={"new_studies": 20})
    seal = "site", "seal", "--yes", "--site=north/site"
    assert read_error(p2pftl(tmp_path, *seal)).startswith(codes.INVALID_OPTIONS)
    assert p2pftl(tmp_path, *seal, "--continuous").exit_code == 0
    site = find_experiment(open_site(tmp_path / "north/site"), None).site
    with closing(site.open_store()) as store:
        record_pull_problems(store, "chest.csv", ["not found"] * 2)
        assert "2 lines: not found" in p2pftl(tmp_path, *seal, "--continuous").output
        store.query(START_PULL)
    assert read_error(p2pftl(tmp_path, *seal, "--continuous")).startswith(codes.INVALID_OPTIONS)


@pytest.mark.slow
def test_cohort_approval_counts_exactly_the_patients_whose_privacy_budget_is_spent(
    tmp_path: Path,
) -> None:
    north = tmp_path / "north"
    init(tmp_path, named=True, count=15)
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    join(tmp_path, **make_private(tmp_path))
    experiment = find_experiment(open_site(north / "site"), None)
    assert read_error(p2pftl(north, "site", "seal")).startswith(codes.NO_CONSENT)
    shown = p2pftl(north, "site", "seal", "--yes").output
    (patients,) = re.findall(r"(\d+) patients +0.00 +2.58 +5.42 of 8", shown)
    assert sum(map(int, re.findall(r"(?:healthy|ill) +(\d+)", shown))) == int(patients)

    write_pictures(tmp_path / "later", 7, learnable=True, count=10)
    for file in tmp_path.glob("later/*/*.png"):
        shutil.copy(file, north / "ct" / file.parent.name / f"0-{file.name}")
    name_patients(north / "ct")
    run = find_run_folder(experiment.site, experiment.terms)
    assert len(reload_twin_data(run, TWIN).catalogue.samples) == 30
    assert p2pftl(north, "run", "../lung.federation", "--executor=local").exit_code == 0
    assert f" {patients} patients spent up to 3 at delta 1e-05" in describe_budget(experiment.site)

    join(tmp_path, **make_private(tmp_path))
    assert re.search(rf" {patients} patients +2.58 ", p2pftl(north, "site", "seal").output)


@pytest.mark.slow
def test_extending_ended_experiment_keeps_classifier_and_spends_no_privacy_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    north = tmp_path / "north"
    init(tmp_path, named=True, count=15)
    write_pictures(tmp_path / "public", 0, learnable=True, count=100)
    join(tmp_path, **make_private(tmp_path), rounds=1, live={"new_studies": 20})
    experiment = find_experiment(open_site(north / "site"), None)
    p2pftl(north, "site", "seal", "--yes")
    monkeypatch.setattr(  # each round takes 100 days, and so outlasts the agreed time
        "p2pftl.hospital.site_run.get_today",
        lambda: get_today() + timedelta(100 * len(list_events(tmp_path, events.RoundDone))),
    )
    for days in (180, 270, 360):
        assert p2pftl(north, "run", "../lung.federation", "--executor=local").exit_code == 0
        p2pftl(north, "federate", "--prolong=../lung.federation", f"--days={days}")
        p2pftl(north, "site", "approve", "--accept", experiment.terms.experiment_key)
    merges = list_events(tmp_path, events.RecordsMerged)
    assert [(merge.used, merge.head) for merge in merges] == [(1, merges[0].head)] * 3
    assert "spent up to 3 at" in describe_budget(experiment.site)


def test_repeated_pacs_download_clears_only_errors_of_its_own_patient_list(tmp_path: Path) -> None:
    with closing(StudyStore(tmp_path, KEY)) as store:
        record_pull_problems(store, "first.csv", ["not found"])
        record_pull_problems(store, "second.csv", ["not found"])
        record_pull_problems(store, "first.csv", [])
        (line,) = describe_pull_problems(store)
    assert "second.csv" in line
