"""Adding or removing one patient changes a noiseless private release by at most 1.

The tests cover the steps before the clipping: the sample limit, the listing, the split and the
ledger. Every image has its own random embedding, so a second changed patient exceeds the bound.
"""

import json
from collections.abc import Sequence
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import nibabel
import numpy as np
import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from pydicom.dataset import Dataset

from p2pftl.core.errors import DataError, UsageError
from p2pftl.data.cohort import Catalogue, Cohort, Sample
from p2pftl.data.patients import make_sample_identity
from p2pftl.gossip_lda.private.statistics import sum_clipped_statistics
from p2pftl.hospital.holdout import list_site_samples, split_site_independently
from p2pftl.hospital.membership.site import create_site
from p2pftl.hospital.pacs.site_link import LiveScannerLink
from p2pftl.hospital.pacs.training_data import (
    LabelledSeries,
    check_accessions_are_unique,
    select_series,
)
from p2pftl.hospital.privacy.cohort_checks import (
    check_private_cohort,
    check_twins_agree_on_patients,
)
from p2pftl.hospital.privacy.twin_ledger import PrivacyCharge, TrainingPatients, TwinLedger
from p2pftl.hospital.received import list_received_studies, use_received_studies
from p2pftl.hospital.site_alerts import list_alerts
from p2pftl.hospital.site_plan import load_site_scenario
from tests.support.cases import keep_fast
from tests.support.dirty_cohorts import BLANK, Scan, make_scans
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.pacs_studies import TWIN, make_series, open_bench
from tests.support.hospital.site_link import read_keys, run_cycle

AXES = 32
SENSITIVITY = 1 + 1e-9
PRIVATE_SCENARIO = {
    "name": "private",
    "rounds": 2,
    "method": "gossip_lda",
    "privacy": {"epsilon": 3},
    "topology": {"use": "complete", "twins": 2},
    "data": {"use": "dicom", "path": None, "size": 16, "classes": ["a", "b"]},
}
RECEIVED_FAULTS = (
    "two labels", "long study", "own copy", "foreign copies", "label spelling", "unknown label",
    "no label", "no id", "no study", "foreign study", "institutions",
)  # fmt: skip
# The series of one more patient, as (study, label). The others have the studies 0 to 5.
EXTRA_SERIES = {
    "long study": [(study, "a") for study in range(10, 17)],
    "images of three others": [(0, "a"), (2, "a"), (4, "a")],
    "images of others with other labels": [(0, "b"), (1, "a"), (2, "b")],
    "contradicts itself": [(0, "a"), (0, "b"), (1, "a"), (1, "b")],
    "undeclared class": [(10, "c")],
}


def compute_release(catalogue: Catalogue, train: Sequence[Sample]) -> np.ndarray:
    """Return the clipped sum of the training samples, without noise."""
    identities = catalogue.map_identities()
    units = np.zeros((len(train), AXES))
    for row, sample in enumerate(train):
        embedding = np.random.default_rng(list(identities[sample].images[0])).normal(size=AXES)
        units[row] = embedding / np.linalg.norm(embedding)
    labels = np.array([sample.label for sample in train], np.int64)
    patients = np.array([sample.patient for sample in train])
    return sum_clipped_statistics(units, labels, patients, classes=2)


def make_labelled_series(case: str) -> list[tuple[list[Dataset], str]]:
    labelled = [(make_series(f"P{study}", study), "ab"[study % 2]) for study in range(6)]
    for number, (study, label) in enumerate(EXTRA_SERIES[case]):
        labelled.append((make_series("extra", study, number), label))
    return labelled


@pytest.mark.slow
@pytest.mark.parametrize("case", keep_fast(EXTRA_SERIES, "long study"))
def test_removing_any_patient_changes_dp_statistics_by_at_most_the_sensitivity(
    tmp_path: Path, case: str
) -> None:
    max_samples = 36 if case == "long study" else 1000
    twins = {TWIN: {"scanner": {"station": "SYNTH"}, "max_samples": max_samples}}
    settings = {"name": "a", "via": ["b"], "pacs": {"callers": ["PACS"]}, "twins": twins}
    site = create_site(tmp_path, settings)
    scenario = load_site_scenario(PRIVATE_SCENARIO, tmp_path / "private.yaml")
    scenario = use_received_studies(scenario, site, TWIN)
    # The site's key is random. Without held-out parts, every patient is in the release.
    scenario = replace(scenario, data=replace(scenario.data, test=1e-12, validation=0.0))
    with open_bench(tmp_path, key=site.keys.exchange) as bench:
        for slices, label in make_labelled_series(case):
            bench.receive(slices)
            key = bench.store.pseudonymize_uid(slices[0].SeriesInstanceUID)
            bench.store.query(
                "INSERT INTO labels VALUES (?, ?, this_experiment())",
                key,
                json.dumps({"label": label}),
            )
        bench.work()
        series = select_series(bench.store, TWIN, by_mask=False)

    def release(chosen: Sequence[LabelledSeries]) -> np.ndarray:
        studies = list_received_studies(scenario, site, TWIN, chosen, keep=False)
        patients = [sample.patient for sample in studies.shard.train]
        assert all(patients.count(patient) <= max_samples for patient in patients)
        return compute_release(studies.catalogue, studies.shard.train)

    complete = release(series)
    changes = []
    for patient in {one.patient for one in series}:
        others = [one for one in series if one.patient != patient]
        changes.append(np.linalg.norm(complete - release(others)))
    assert max(changes) <= SENSITIVITY
    assert sum(change > 0.99 for change in changes) >= 6


def make_catalogue(patients: dict[int, tuple[set[int], int, str]]) -> Catalogue:
    """Build a catalogue from each patient's images, label and cell in the column `split`."""
    samples = []
    identities = []
    for patient, (images, label, part) in patients.items():
        for image in sorted(images):
            samples.append(Sample(f"{patient}/{image}", 0, label, str(patient), "", part))
            identities.append(make_sample_identity([str(patient)], [bytes([image])]))
    return Catalogue(
        tuple(samples), ("a", "b"), synthetic=False, unit="HU", identities=tuple(identities)
    )


PATIENT = st.tuples(
    st.sets(st.integers(0, 12), min_size=1, max_size=3),
    st.integers(0, 1),
    st.sampled_from(["", "", "", "train", "val", "test"]),
)


@given(st.dictionaries(st.integers(0, 99), PATIENT, min_size=2, max_size=9), st.binary(max_size=4))
@pytest.mark.slow
def test_dp_data_split_bounds_each_patients_effect_and_keeps_splits_disjoint(
    patients: dict[int, tuple[set[int], int, str]], key: bytes
) -> None:
    def release(without: int | None) -> np.ndarray:
        catalogue = make_catalogue({k: one for k, one in patients.items() if k != without})
        try:
            shard, _ = split_site_independently(catalogue, key, 0.2, 0.2, {})
        except DataError:  # no training patient
            return compute_release(catalogue, ())
        trained = {Path(sample.file).name for sample in shard.train}
        assert trained.isdisjoint(Path(one.file).name for one in shard.validation + shard.test)
        return compute_release(catalogue, shard.train)

    complete = release(without=None)
    for patient in patients:
        assert np.linalg.norm(complete - release(without=patient)) <= SENSITIVITY


def test_released_test_patients_stay_although_a_training_patient_has_their_images() -> None:
    catalogue = make_catalogue({1: ({2, 3}, 0, "train"), 2: ({2}, 0, ""), 3: ({3}, 0, "")})
    shard, _ = split_site_independently(catalogue, b"key", 1.0, 0.0, {}, releases_test=True)
    assert [sample.patient for sample in shard.test] == ["2", "3"]


def test_dp_data_split_never_tests_on_image_used_in_earlier_training() -> None:
    _, record = split_site_independently(make_catalogue({1: ({1}, 0, "")}), b"key", 0.0, 0.0, {})
    later = make_catalogue({1: ({2}, 0, ""), 2: ({1}, 0, ""), 3: ({3}, 0, "")})
    shard, _ = split_site_independently(later, b"key", 1.0, 0.0, record)
    assert [sample.patient for sample in shard.train] == ["1"]
    assert [sample.patient for sample in shard.test] == ["3"]


def test_privacy_ledger_keeps_patient_usable_despite_indirect_link_to_used_patient(
    tmp_path: Path,
) -> None:
    def make_cohort(*rows: tuple[int, bytes]) -> Cohort:
        return Cohort(
            np.zeros((len(rows), 1, 1), np.uint8),
            np.zeros(len(rows), np.int64),
            "grey",
            patients=np.array([patient for patient, _ in rows]),
            identities=tuple(
                make_sample_identity([str(patient)], [image]) for patient, image in rows
            ),
        )

    settings = {"name": "a", "via": ["b"], "twins": {TWIN: {"path": str(tmp_path)}}}
    site = create_site(tmp_path / "site", settings)
    cost = PrivacyCharge("federation", ("a", "b"), epsilon=3, delta=1e-5, is_batched=True)
    ledger = TwinLedger(site, cost, TrainingPatients(), TWIN)
    assert ledger.charge_privacy_budget(make_cohort((0, b"released")), np.array([True]), b"")

    cohort = make_cohort((1, b"new"), (2, b"new"), (2, b"released"))
    rows = ledger.mask_unreleased_images(cohort)
    assert rows.tolist() == [True, False, False]
    assert ledger.charge_privacy_budget(cohort, rows, b"")

    # A held-back patient passes no charges on.
    later = make_cohort((4, b"held back"), (5, b"unrelated"))
    assert ledger.mask_unreleased_images(later).tolist() == [True, True]
    cohort = make_cohort((3, b"third"), (2, b"released"), (2, b"held back"))
    assert ledger.charge_privacy_budget(cohort, ledger.mask_unreleased_images(cohort), b"")
    assert ledger.mask_unreleased_images(later).tolist() == [True, True]

    # One name under two clipping keys is never charged, and so never released.
    divided = replace(make_cohort((6, b"first"), (6, b"second")), patients=np.arange(2))
    with pytest.raises(DataError, match="E306"):
        ledger.charge_privacy_budget(divided, np.array([True, True]), b"")
    assert ledger.mask_unreleased_images(divided).all()


def list_private_samples(folder: Path, data: dict[str, object], **files: str) -> Catalogue:
    values = {**PRIVATE_SCENARIO, "data": {"size": 16, "classes": ["a", "b"], **data}}
    scenario = load_site_scenario(values, folder / "private.yaml", files, str(folder / "cache"))
    return list_site_samples(scenario.data.source, 0)


def test_hounsfield_scale_check_under_dp_judges_each_volume_independently(tmp_path: Path) -> None:
    voxels = np.random.default_rng(0).integers(-100, 200, (24, 24, 12), np.int16)
    voxels[:8] = -1000
    volumes = {"hu": voxels, "shifted": voxels + 1024, "other": voxels.clip(0)}
    for name, volume in volumes.items():
        nibabel.save(nibabel.Nifti1Image(volume, np.eye(4)), tmp_path / f"{name}.nii")

    def list_used(*names: str) -> set[str]:
        table = tmp_path / "labels.csv"
        table.write_text("file,label,patient\n" + "".join(f"{n}.nii,a,{n}\n" for n in names))
        data = {"use": "labelled_volumes", "manifest": table.name, "broken": "skip", "slices": 8}
        catalogue = list_private_samples(tmp_path, data, manifest=str(table))
        return {Path(sample.file).stem for sample in catalogue.samples}

    assert list_used("other", "shifted") == {"other"}
    assert list_used("other", "shifted", "hu") == {"other", "hu"}


def test_accession_number_of_two_patients_is_refused_but_unlabels_nobody(tmp_path: Path) -> None:
    with open_bench(tmp_path) as bench:
        store = bench.store
        key = store.pseudonymize_accession("A1")
        store.query("INSERT INTO labels VALUES (?, '{}', this_experiment())", key)
        bench.receive(make_series("P0", 0, AccessionNumber="A1"))
        bench.work()
        check_accessions_are_unique(store, TWIN)
        (first,) = select_series(store, TWIN, by_mask=False, is_private=True)
        bench.receive(make_series("P1", 1, AccessionNumber="A1"))
        bench.work()
        assert first in select_series(store, TWIN, by_mask=False, is_private=True)
        with pytest.raises(UsageError, match="E334"):
            check_accessions_are_unique(store, TWIN)


def test_seal_refuses_patient_with_images_of_several_at_another_twin_or_in_ledger(
    tmp_path: Path,
) -> None:
    one = make_catalogue({1: ({2, 3}, 0, "")})
    several = make_catalogue({2: ({2}, 0, ""), 3: ({3}, 0, "")})
    check_twins_agree_on_patients({"a": several, "b": several})
    with pytest.raises(DataError, match="E305"):
        check_twins_agree_on_patients({"a": one, "b": several})
    settings = {"name": "a", "via": ["b"], "twins": {TWIN: {"path": str(tmp_path)}}}
    site = create_site(tmp_path / "site", settings)
    scenario = load_site_scenario(PRIVATE_SCENARIO, tmp_path / "private.yaml")
    cost = PrivacyCharge("earlier", ("a", "b"), epsilon=3, delta=1e-5)
    TwinLedger(
        site, cost, TrainingPatients([1, 1], one.identities), TWIN
    ).charge_training_patients()
    check_private_cohort(site, scenario, one)
    with pytest.raises(DataError, match="E306"):
        check_private_cohort(site, scenario, several)


def test_continuous_batch_waits_until_shared_accession_number_names_its_patient(
    tmp_path: Path,
) -> None:
    twins = {TWIN: {"scanner": {"station": "SYNTH"}}}
    settings = {"name": "a", "via": ["b"], "pacs": {"callers": ["PACS"]}, "twins": twins}
    site = create_site(tmp_path, settings)
    table = tmp_path / "labels.csv"
    with (
        open_bench(tmp_path, key=site.secret, labels=table) as bench,
        closing(site.open_store()) as own,
    ):
        link = LiveScannerLink(TWIN, own, read_keys, 1, by_mask=False, is_private=True)
        for study in range(2):
            bench.receive(make_series(f"P{study}", study, AccessionNumber="A1"))
        bench.work()
        write_table(bench, table, "AccessionNumber,label\nA1,healthy\n")
        assert not run_cycle(link)
        assert any("accession" in one.title for one in list_alerts(site, None, 0)["intake"])
        write_table(bench, table, "AccessionNumber,PatientID,label\nA1,P0,healthy\n")
        assert run_cycle(link) == {own.pseudonymize_uid(make_series("P0")[0].SeriesInstanceUID)}


def release_received_scans(folder: Path, scans: Sequence[Scan], column: str) -> np.ndarray:
    """Send scans and their label table through the intake, and return the noiseless release."""
    twins = {TWIN: {"scanner": {"station": "SYNTH"}, "max_samples": 8}}
    config = {"name": "a", "via": ["b"], "pacs": {"callers": ["PACS"]}, "twins": twins}
    site = create_site(folder, config)
    scenario = load_site_scenario(PRIVATE_SCENARIO, folder / "private.yaml")
    scenario = use_received_studies(scenario, site, TWIN)
    scenario = replace(scenario, data=replace(scenario.data, test=1e-12, validation=0.0))
    source: Any = scenario.data.source
    table = folder / "labels.csv"
    labels: dict[str, str] = {}
    with open_bench(folder, source, key=site.secret, labels=table) as bench:
        for scan in scans:
            images = make_series(
                scan.name,
                scan.pixels - BLANK,
                PatientID=scan.patient,
                AccessionNumber=scan.study,
                InstitutionName=scan.institution,
            )
            bench.receive(images[:2])
            labels.setdefault(images[0].get(column), scan.label)
        bench.work()
        lines = "".join(f"{key},{label}\n" for key, label in labels.items() if key)
        write_table(bench, table, f"{column},label\n{lines}")
    studies = list_received_studies(scenario, site, TWIN, keep=False)
    return compute_release(studies.catalogue, studies.shard.train)


@pytest.mark.slow
@pytest.mark.parametrize("column", ["AccessionNumber", "StudyInstanceUID", "PatientID"])
def test_one_person_changes_release_of_dirty_received_studies_by_at_most_one(
    tmp_path_factory: pytest.TempPathFactory, column: str
) -> None:
    others = [make_scans(person)[0] for person in range(1, 5)]
    without = release_received_scans(tmp_path_factory.mktemp("site"), others, column)
    assert np.linalg.norm(without) > 1.4

    @settings(max_examples=5, database=None, phases=[Phase.explicit, Phase.generate])
    @example(["foreign copies", "foreign study"])
    @example(["two labels", "institutions", "no id", "unknown label"])
    @given(st.lists(st.sampled_from(RECEIVED_FAULTS), min_size=1, max_size=3, unique=True))
    def check(faults: list[str]) -> None:
        scans = others + make_scans(5, faults)
        release = release_received_scans(tmp_path_factory.mktemp("site"), scans, column)
        assert 0 < np.linalg.norm(release - without) <= SENSITIVITY

    check()
