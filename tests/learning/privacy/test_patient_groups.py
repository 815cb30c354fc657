"""Test that differencing the releases of class statistics cannot isolate a few patients."""

from collections import Counter, defaultdict
from collections.abc import Iterable

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.utils.state_codec import pack_state, unpack_state
from p2pftl.data.cohort import Cohort
from p2pftl.learning.privacy.ledger import LEDGER_TYPES, SimulatedLedger
from p2pftl.learning.privacy.patient_groups import CandidateImage, PatientGroup, select_groups

LEAST = 10
EMBEDDINGS = np.random.default_rng(0).normal(size=(100, 256))


def publish(ledger: SimulatedLedger, patients: Iterable[int], least: int = LEAST) -> list[int]:
    """Return the patients in a version. Each has one image; those with odd numbers are ill."""
    numbers = np.array([*patients])
    cohort = Cohort(EMBEDDINGS[numbers], numbers % 2, "grey", patients=numbers)
    return numbers[
        ledger.select_images_for_noiseless_sharing(cohort, np.ones(len(cohort), bool), least)
    ].tolist()


def attack(before: list[int], after: list[int], target: int) -> float:
    """Return the cosine of a patient and the most negative eigenvector of two versions' gap."""
    old, new = (EMBEDDINGS[rows].T @ EMBEDDINGS[rows] for rows in (before, after))
    found = np.linalg.eigh(new - old)[1][:, 0]
    return float(abs(found @ EMBEDDINGS[target]) / np.linalg.norm(EMBEDDINGS[target]))


def test_patient_withdrawal_removes_whole_group_to_resist_differencing_attack() -> None:
    first, ledger = [*range(60)], SimulatedLedger()
    second = [*range(1, 60 + LEAST)]
    assert attack(first, second, target=0) > 0.97  # although they differ by LEAST + 1 patients
    before, after = publish(ledger, first), publish(ledger, second)
    assert len({*before} - {*after}) == len({*after} - {*before}) == LEAST
    assert attack(before, after, target=0) < 0.7


def test_released_class_counts_do_not_reveal_label_of_withdrawn_patient() -> None:
    def count_leaving(patient: int) -> Counter[int]:
        ledger = SimulatedLedger()
        before = {*publish(ledger, range(61))}
        return Counter(k % 2 for k in before - {*publish(ledger, before - {patient})})

    assert count_leaving(4) == count_leaving(7) == {0: 6, 1: 4}


def test_patients_excluded_to_mask_withdrawal_stay_excluded_after_restart() -> None:
    ledger, revived = SimulatedLedger(), SimulatedLedger()
    publish(ledger, range(40))
    without = publish(ledger, range(1, 40))
    revived.content = unpack_state(b"".join(pack_state(ledger.content)), LEDGER_TYPES)
    assert publish(revived, range(1, 60)) == [*without, *range(40, 60)]
    assert publish(revived, range(60)) == [*range(60)]


def test_patient_withdrawal_removes_whole_group_if_too_small_to_split() -> None:
    ledger = SimulatedLedger()
    publish(ledger, range(30))
    assert publish(ledger, range(45)) == [*range(45)]
    assert publish(ledger, range(44)) == [*range(30)]


def test_statistics_release_defers_new_patients_until_minimum_group_size() -> None:
    ledger, healthy = SimulatedLedger(), [*range(20, 40, 2)]
    publish(ledger, range(20))
    assert publish(ledger, range(29)) == [*range(20)]
    assert publish(ledger, [*range(20), *healthy, 21, 23]) == [*range(20), *healthy]


def test_statistics_release_includes_all_patients_if_minimum_group_is_one() -> None:
    ledger = SimulatedLedger()
    for patients in ([0, 1, 2], [0, 2], [0, 2, 5, 5]):
        assert publish(ledger, patients, least=1) == patients


@pytest.mark.parametrize(
    ("change", "used", "counts"),
    [
        (CandidateImage(0, b"0", "a"), 30, (0, 0, 0)),  # a copy
        (CandidateImage(0, b"later", "a"), 30, (0, 0, 0)),
        (CandidateImage(99, b"new", "a"), 30, (1, 0, 0)),
        (None, 20, (0, 1, 9)),  # relabelled
    ],
)
def test_statistics_release_uses_only_first_released_data_of_each_patient(
    change: CandidateImage | None, used: int, counts: tuple[int, int, int]
) -> None:
    offered = [CandidateImage(k, str(k).encode(), "ab"[k % 2]) for k in range(30)]
    groups = select_groups((), offered, LEAST).groups
    offered = [*offered, change] if change else [offered[0]._replace(label="b"), *offered[1:]]
    found = select_groups(groups, offered, LEAST)
    assert (sum(found.is_used), (found.waiting, found.changed, found.covering)) == (used, counts)


PATIENTS = st.integers(0, 59)
CHANGES = st.tuples(st.sampled_from(["toggle", "relabel", "other image", "copy"]), PATIENTS)


@pytest.mark.slow
@settings(max_examples=60)
@given(
    least=st.integers(2, 7),
    labels=st.lists(st.sampled_from("aaabbc"), min_size=60, max_size=60),
    history=st.lists(st.tuples(st.integers(0, 30), st.lists(CHANGES, max_size=3)), max_size=8),
)
def test_combining_statistics_releases_cannot_isolate_small_patient_group(
    least: int, labels: list[str], history: list[tuple[int, list[tuple[str, int]]]]
) -> None:
    groups: tuple[PatientGroup, ...] = ()
    data: set[CandidateImage] = set()
    versions, arrived = [], 0
    for arrivals, changes in history:
        new = range(arrived, arrived := min(60, arrived + arrivals))
        data |= {CandidateImage(k, bytes([k]), labels[k]) for k in new}
        copies = []
        for kind, k in changes:
            first = CandidateImage(k, bytes([k]), labels[k])
            if kind == "copy":
                copies += [first] * (first in data)
            else:
                data ^= {first} if kind != "other image" else {first._replace(image=bytes([k, 1]))}
                data ^= {first._replace(label="b")} if kind == "relabel" else set()
        offered = [*sorted(data), *copies]
        found = select_groups(groups, offered, least)
        assert select_groups(found.groups, offered, least) == found
        groups = found.groups
        versions.append(Counter(i for i, used in zip(offered, found.is_used, strict=True) if used))
    # Images that are in the same versions, equally often, have one weight in every combination.
    alike: dict[tuple[int, ...], set[CandidateImage]] = defaultdict(set)
    for image in {image for version in versions for image in version}:
        alike[tuple(version[image] for version in versions)].add(image)
    for images in alike.values():
        assert len({image.patient for image in images}) >= least
        per_class = Counter(label for _, label in {(i.patient, i.label) for i in images})
        assert min(per_class.values()) >= min(3, least)
    # No image is in two such sets, as under two labels, whose outer products would cancel.
    pixels = [pixels for images in alike.values() for pixels in {i.image for i in images}]
    assert len(pixels) == len({*pixels})
