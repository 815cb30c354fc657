from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.cohort import Catalogue, PatientSplit, Sample, Shard
from p2pftl.data.holdout.shards import split_into_shards
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.images import Images
from p2pftl.data.split import (
    ByScanner,
    BySite,
    Dirichlet,
    Iid,
    OneClass,
    Pathological,
    Quantity,
    majority_label,
)
from tests.support.cases import keep_fast
from tests.support.data.wording import has_parts
from tests.support.real_data import REAL_DATA

TWINS = ["ct-01", "ct-02", "ct-03", "ct-04"]
VENDORS = ("GE", "PHILIPS", "SIEMENS", "TOSHIBA")
SPLITS: list[PatientSplit] = [
    Iid(),
    Dirichlet(0.5, min_patients=2),
    Quantity(1.0, min_patients=2),
    OneClass(),
    Pathological(2),
    ByScanner(),
]


def needs(name: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(
        not (REAL_DATA / name).is_dir(),
        reason=f"$P2PFTL_DATA/{name} is not here",
    )


def catalogue(
    seed: int = 0,
    patients: int = 80,
    classes: int = 3,
    vendors: Sequence[str] = VENDORS,
    parts: Sequence[str] = ("",),
) -> Catalogue:
    """Patients with 1..5 images, mostly of one class, of one scanner each.

    Every scanner has patients of every class.
    """
    rng = make_generator(seed, "catalogue")
    samples = []
    for p in range(patients):
        label, vendor, part = (
            p % classes,
            VENDORS[p // classes % len(VENDORS)],
            parts[p // 5 % len(parts)],
        )
        for i in range(int(rng.integers(1, 6))):
            own = label if i == 0 or rng.random() < 0.8 else int(rng.integers(classes))
            samples.append(Sample(f"f{p}-{i}", 0, own, f"p{p:04d}", f"{vendor} B{p % 2}", part))
    return Catalogue(tuple(samples), tuple("abcdefgh"[:classes]), False, "grey")


def patients(samples: Sequence[Sample]) -> set[str]:
    return {sample.patient for sample in samples}


def catch_split_error(code: str, *arguments: object) -> DataError:
    with pytest.raises(DataError) as caught:
        split_into_shards(*arguments)  # type: ignore[arg-type]
    assert caught.value.code == code, str(caught.value)
    assert caught.value.where
    return caught.value


# --- what holds for every split
# ---------------------------------------------------------------------------------


@pytest.mark.parametrize("split", keep_fast(SPLITS, Iid()), ids=lambda split: type(split).__name__)
@settings(max_examples=6, deadline=None)
@given(
    seed=st.integers(0, 10**6),
    count=st.integers(60, 200),
    classes=st.integers(2, 4),
    test=st.floats(0.1, 0.4),
    validation=st.floats(0, 0.4),
)
def test_split_assigns_every_image_once_without_patient_overlap(
    split: PatientSplit, seed: int, count: int, classes: int, test: float, validation: float
) -> None:
    whole = catalogue(seed, count, classes)
    made = split_into_shards(whole, TWINS, split, test, validation, seed)
    assert list(made) == TWINS
    sides = [patients(next(iter(made.values())).test)]
    for shard in made.values():
        assert shard.test == made["ct-01"].test
        assert len(shard.train) >= 2
        assert (len(patients(shard.validation)) >= 1) == (
            validation > 0 and len(patients(shard.train + shard.validation)) >= 3
        )
        sides += [patients(shard.train), patients(shard.validation)]
    assert sum(map(len, sides)) == len(set().union(*sides)) == count
    held = [sample for shard in made.values() for sample in shard.train + shard.validation]
    assert Counter(held) + Counter(made["ct-01"].test) == Counter(whole.samples)
    assert len(set(held)) == len(held)


@pytest.mark.parametrize("split", SPLITS, ids=lambda split: type(split).__name__)
def test_split_depends_on_seed_but_not_on_twin_or_file_order(split: PatientSplit) -> None:
    whole = catalogue(1)
    order = make_generator(9, "order").permutation(len(whole.samples))
    shuffled = Catalogue(tuple(whole.samples[i] for i in order), whole.classes, False, "grey")
    one = split_into_shards(whole, TWINS, split, 0.2, 0.2, 5)
    other = split_into_shards(shuffled, TWINS[::-1], split, 0.2, 0.2, 5)
    assert {
        twin: [patients(part) for part in (s.train, s.validation, s.test)]
        for twin, s in one.items()
    } == {
        twin: [patients(part) for part in (s.train, s.validation, s.test)]
        for twin, s in other.items()
    }
    assert patients(one["ct-01"].test) != patients(
        split_into_shards(whole, TWINS, split, 0.2, 0.2, 6)["ct-01"].test
    )


@pytest.mark.parametrize("split", SPLITS, ids=lambda split: type(split).__name__)
def test_shared_test_set_preserves_class_proportions(split: PatientSplit) -> None:
    whole = catalogue(2, 120)
    test = split_into_shards(whole, TWINS, split, 0.25, 0.1, 3)["ct-01"].test
    everywhere, here = Counter(s.label for s in whole.samples), Counter(s.label for s in test)
    for label, count in everywhere.items():
        assert here[label] / len(test) == pytest.approx(count / len(whole.samples), abs=0.1)


def test_split_keeps_predefined_test_and_validation_sets() -> None:
    whole = catalogue(3, 120, parts=("train", "train", "val", "test"))
    made = split_into_shards(whole, TWINS, Iid(), 0.3, 0.3, 1)
    assert set(made["ct-01"].test) == {s for s in whole.samples if s.split == "test"}
    assert {s.split for shard in made.values() for s in shard.train} == {"train"}
    assert {s.split for shard in made.values() for s in shard.validation} == {"val"}


def test_validation_split_leaves_every_class_in_training_set() -> None:
    whole = catalogue(4, 48, classes=4)
    for shard in split_into_shards(whole, TWINS, Iid(), 0.2, 0.5, 1).values():
        assert {s.label for s in shard.train} == {0, 1, 2, 3}


# --- each split
# -------------------------------------------------------------------------------------------------


def by_class(
    made: Mapping[str, Sequence[str]], whole: Mapping[str, Sequence[Sample]], classes: int
) -> np.ndarray:
    """[twins, classes] patients by majority label."""
    table = np.zeros((len(made), classes), int)
    for row, keys in zip(table, made.values(), strict=True):
        for key in keys:
            row[
                min(
                    range(classes),
                    key=lambda c, key=key: (-sum(s.label == c for s in whole[key]), c),
                )
            ] += 1
    return table


def grouped(whole: Catalogue) -> dict[str, list[Sample]]:
    found: dict[str, list[Sample]] = {}
    for sample in whole.samples:
        found.setdefault(sample.patient, []).append(sample)
    return found


@settings(max_examples=30, deadline=None)
@given(seed=st.integers(0, 10**6), count=st.integers(4, 150))
def test_iid_split_balances_patient_counts_per_class_and_in_total(seed: int, count: int) -> None:
    whole = grouped(catalogue(seed, count))
    table = by_class(Iid().assign_patients(whole, TWINS, 3, seed), whole, 3)
    assert (np.ptp(table, axis=0) <= 1).all()
    assert np.ptp(table.sum(1)) <= 1


def skew(alpha: float) -> float:
    """Mean share of a twin's largest class over 20 seeds: 1/3 when even, 1 when pure."""
    whole = grouped(catalogue(5, 240))
    tables = [
        by_class(Dirichlet(alpha).assign_patients(whole, TWINS, 3, seed), whole, 3)
        for seed in range(20)
    ]
    return float(np.mean([(table.max(1) / table.sum(1)).mean() for table in tables]))


def test_smaller_dirichlet_alpha_increases_label_skew() -> None:
    measured = [skew(alpha) for alpha in (1000, 10, 1, 0.1)]
    assert measured == sorted(measured)
    assert measured[0] < 0.4
    assert measured[-1] > 0.75


@pytest.mark.slow
def test_dirichlet_split_proportions_match_theoretical_mean_and_variance() -> None:
    whole = grouped(catalogue(5, 600))
    shares = []
    for seed in range(200):
        table = by_class(
            Dirichlet(2.0, min_patients=1).assign_patients(whole, TWINS, 3, seed), whole, 3
        )
        shares.append(table / table.sum(0))
    found = np.array(shares)
    assert found.mean((0, 2)) == pytest.approx(np.full(4, 0.25), abs=0.03)
    # Var of Dir(a,a,a,a)
    assert found.var() == pytest.approx(0.25 * 0.75 / (4 * 2.0 + 1), rel=0.15)


def test_dirichlet_split_guarantees_min_patients_per_twin() -> None:
    whole = grouped(catalogue(6, 60))
    for seed in range(30):
        assert (
            min(
                map(
                    len,
                    Dirichlet(0.1, min_patients=4).assign_patients(whole, TWINS, 3, seed).values(),
                )
            )
            >= 4
        )


@pytest.mark.parametrize(
    ("power", "expected"), [(0.0, [25, 25, 25, 25]), (1.0, [48, 24, 16, 12]), (4.0, [88, 6, 3, 3])]
)
def test_quantity_skew_follows_the_power_law_and_keeps_the_mix_of_classes(
    power: float, expected: list[int]
) -> None:
    whole = grouped(catalogue(7, 100))
    made = Quantity(power).assign_patients(whole, TWINS, 3, 1)
    assert sorted(map(len, made.values()), reverse=True) == expected
    table = by_class(made, whole, 3)
    even = table.sum(0) / table.sum()
    assert (np.abs(table - table.sum(1, keepdims=True) * even) < 1.5).all()
    largest = {
        max(made, key=lambda t, made=made: len(made[t]))
        for made in (Quantity(2.0).assign_patients(whole, TWINS, 3, s) for s in range(20))
    }
    assert len(largest) > 2


def test_one_class_split_gives_each_twin_single_class() -> None:
    whole = grouped(catalogue(8, 90))
    table = by_class(OneClass().assign_patients(whole, [f"t{i}" for i in range(7)], 3, 1), whole, 3)
    assert ((table > 0).sum(1) == 1).all()
    assert (table.sum(0) == by_class({"all": list(whole)}, whole, 3)[0]).all()


@pytest.mark.parametrize(("twins", "classes"), [(4, 2), (10, 2), (7, 3)])
def test_pathological_split_gives_each_twin_requested_number_of_classes(
    twins: int, classes: int
) -> None:
    whole = grouped(catalogue(8, 240, classes=8))
    names = [f"t{i}" for i in range(twins)]
    table = by_class(Pathological(classes).assign_patients(whole, names, 8, 1), whole, 8)
    assert (table > 0).sum(1).tolist() == [classes] * twins
    assert np.ptp((table > 0).sum(0)) <= 1
    assert table.sum() == 240


def make_single_patients(count: int, classes: int) -> dict[str, list[Sample]]:
    return {f"p{k}": [Sample("", k, k % classes, f"p{k}", site="one")] for k in range(count)}


@pytest.mark.parametrize("classes", [1, 2])
def test_neighbours_in_a_ring_complement_each_others_classes_only_by_chance(classes: int) -> None:
    ring = [f"ct-{k:02}" for k in range(20)]
    stretch = 10 // classes
    complete = 0
    for seed in range(20):
        holders = Pathological(classes).assign_classes(range(10), ring, seed)
        for start in range(0, 20, stretch):
            own = {*ring[start : start + stretch]}
            complete += all(own & {*names} for names in holders.values())
    assert complete <= 4  # of 40 or 80; by chance, fewer than 1 % have all classes


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    "split",
    [
        Iid(),
        Dirichlet(1000, min_patients=1),
        Quantity(0, min_patients=1),
        Pathological(10),
        BySite(twins=dict.fromkeys(TWINS, "one")),
    ],
)
def test_no_name_gets_more_of_the_patients_that_rounding_leaves_over(split: PatientSplit) -> None:
    whole = make_single_patients(50, 10)
    sizes = [
        [len(split.assign_patients(whole, TWINS, 10, seed)[twin]) for twin in TWINS]
        for seed in range(40)
    ]
    assert all(min(own) <= 12 and max(own) >= 13 for own in zip(*sizes, strict=True))


@pytest.mark.parametrize(
    ("sites", "expected"),
    [
        (["east", "north", "south"], {"east": "west", "north": "north", "south": "south"}),
        (["West", "north", "south"], {"West": "west", "north": "north", "south": "south"}),
        (["South", "a", "south"], {"South": "north", "a": "west", "south": "south"}),
    ],
)
def test_twin_gets_the_site_of_its_own_name(sites: list[str], expected: dict[str, str]) -> None:
    matched = BySite().match_twins(sites, ["north", "south", "west"])
    assert matched == {site: [twin] for site, twin in expected.items()}


def test_scanner_split_gives_each_twin_data_from_one_scanner() -> None:
    whole = catalogue(9, 96)
    made = split_into_shards(whole, TWINS, ByScanner(), 0.2, 0.2, 1)
    for twin, vendor in zip(TWINS, VENDORS, strict=True):
        assert {s.scanner.split()[0] for s in made[twin].train + made[twin].validation} == {vendor}
    assert {s.scanner.split()[0] for s in made["ct-01"].test} == set(VENDORS)
    eight = [f"t{i}" for i in range(8)]
    fine = split_into_shards(whole, eight, ByScanner(by="scanner"), 0.2, 0.2, 1)
    assert [{s.scanner for s in shard.train} for shard in fine.values()] == [
        {f"{v} B{k}"} for v in VENDORS for k in (0, 1)
    ]


def test_scanner_split_divides_patients_between_twins_mapped_to_same_scanner() -> None:
    whole = catalogue(10, 96)
    mine = {
        "ct-01": "SIEMENS",
        "ct-02": "PHILIPS",
        "ct-03": "SIEMENS",
        "ct-04": "GE",
        "ct-05": "TOSHIBA",
    }
    made = split_into_shards(whole, list(mine), ByScanner(twins=mine), 0.2, 0.2, 1)
    for twin, text in mine.items():
        assert {s.scanner.split()[0] for s in made[twin].train} == {text}
    assert abs(len(patients(made["ct-01"].train)) - len(patients(made["ct-03"].train))) <= 1


def test_scanner_split_assigns_multi_scanner_patient_to_single_twin() -> None:
    whole = catalogue(11, 96)
    extra = [Sample(f"x{i}", 0, 0, "p0000", "TOSHIBA B0") for i in range(20)]
    both = Catalogue((*whole.samples, *extra), whole.classes, False, "grey")
    for seed in range(6):
        made = split_into_shards(both, TWINS, ByScanner(), 0.2, 0.2, seed)
        if "p0000" in patients(made["ct-01"].test):
            continue
        assert "p0000" in patients(made["ct-04"].train + made["ct-04"].validation)
        assert all(
            "p0000" not in patients(made[twin].train + made[twin].validation) for twin in TWINS[:3]
        )
        assert {s.scanner.split()[0] for s in made["ct-04"].train} == {"TOSHIBA"}


# --- what is refused
# --------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Sloppy(PatientSplit):
    """A split from outside that breaks its contract."""

    fault: str

    def assign_patients(
        self,
        patients: Mapping[str, Sequence[Sample]],
        twins: Sequence[str],
        classes: int,
        seed: int,
    ) -> dict[str, list[str]]:
        dealt = Iid().assign_patients(patients, twins, classes, seed)
        if self.fault == "twice":
            dealt[twins[0]].append(dealt[twins[1]][0])
        elif self.fault == "forgotten":
            dealt[twins[0]].pop()
        elif self.fault == "stranger":
            dealt["ct-99"] = [dealt[twins[0]].pop()]
        return dealt


@pytest.mark.parametrize(
    ("fault", "code"), [("twice", "E306"), ("forgotten", "E304"), ("stranger", "E304")]
)
def test_custom_split_with_invalid_patient_assignment_is_rejected(fault: str, code: str) -> None:
    catch_split_error(code, catalogue(), TWINS, Sloppy(fault), 0.2, 0.2, 1)


@pytest.mark.parametrize(
    ("split", "count", "twins"),
    [
        (Iid(), 8, 8),
        (Dirichlet(0.5), 14, 4),
        (Quantity(1.0), 14, 4),
        (OneClass(), 80, 2),
        (Pathological(2), 80, 1),
        (Pathological(4), 80, 4),
        (Dirichlet(0.001, min_patients=12), 80, 4),
    ],
    ids=lambda value: str(value),
)
def test_split_rejects_too_few_patients_or_twins(
    split: PatientSplit, count: int, twins: int
) -> None:
    error = catch_split_error(
        "E304", catalogue(12, count), [f"t{i}" for i in range(twins)], split, 0.2, 0.2, 1
    )
    assert error.fix


def test_split_error_names_twin_with_only_one_training_image() -> None:
    samples = [Sample(f"f{i}", 0, i % 2, f"p{i}") for i in range(10)]
    error = catch_split_error(
        "E304",
        Catalogue(tuple(samples), ("a", "b"), False, "grey"),
        [f"t{i}" for i in range(8)],
        Iid(),
        0.2,
        0,
        1,
    )
    assert "twin t" in error.problem
    assert has_parts(error.problem, " 1 training image ", " 1 patient")


def test_split_rejects_class_with_single_patient() -> None:
    samples = [
        Sample(f"f{i}{k}", 0, 2 if i == 9 else i % 2, f"p{i}") for i in range(40) for k in range(2)
    ]
    error = catch_split_error(
        "E304",
        Catalogue(tuple(samples), ("a", "b", "rare"), False, "grey"),
        TWINS,
        Iid(),
        0.2,
        0,
        1,
    )
    assert "class rare" in error.problem


def test_split_rejects_patient_in_both_train_and_test() -> None:
    whole = catalogue(13, 40, parts=("train", "test"))
    mixed = (*whole.samples[:-1], Sample("x", 0, 0, whole.samples[0].patient, "GE B0", "test"))
    catch_split_error(
        "E306", Catalogue(mixed, whole.classes, False, "grey"), TWINS, Iid(), 0.2, 0.2, 1
    )


def test_split_rejects_zero_test_fraction() -> None:
    catch_split_error("E304", catalogue(), TWINS, Iid(), 0.0, 0.2, 1)


def test_scanner_split_error_lists_scanners_when_twin_count_differs() -> None:
    whole = catalogue(14)
    assert (
        "GE, PHILIPS, SIEMENS, TOSHIBA"
        in catch_split_error("E303", whole, TWINS[:3], ByScanner(), 0.2, 0.2, 1).problem
    )
    nobody = Catalogue(
        tuple(Sample(s.file, 0, s.label, s.patient) for s in whole.samples),
        whole.classes,
        False,
        "grey",
    )
    catch_split_error("E303", nobody, TWINS, ByScanner(), 0.2, 0.2, 1)


@pytest.mark.parametrize(
    "mapping",
    [
        {"ct-01": "GE", "ct-02": "PHILIPS", "ct-03": "SIEMENS"},
        {"ct-01": "GE", "ct-02": "PHILIPS", "ct-03": "SIEMENS", "ct-04": "TOSHIBA", "ct-05": "GE"},
        {"ct-01": "GE", "ct-02": "PHILIPS", "ct-03": "SIEMENS", "ct-04": "SIEMENS B1"},
        {"ct-01": "GE", "ct-02": "PHILIPS", "ct-03": "SIEMENS", "ct-04": "SIEMENS"},
        {"ct-01": "GE", "ct-02": "PHILIPS", "ct-03": "SIEMENS", "ct-04": "HITACHI"},
    ],
    ids=["twin without", "not a twin", "two texts fit", "scanner without", "no such scanner"],
)
def test_scanner_split_rejects_invalid_twin_to_scanner_mapping(
    mapping: dict[str, str],
) -> None:
    error = catch_split_error("E303", catalogue(15), TWINS, ByScanner(twins=mapping), 0.2, 0.2, 1)
    assert error.where == "data.split.twins"


# --- the real data
# ----------------------------------------------------------------------------------------------


def mixed_up(made: Mapping[str, Shard]) -> set[str]:
    sides = [
        patients(next(iter(made.values())).test),
        *(patients(s.train + s.validation) for s in made.values()),
    ]
    return {key for key, n in Counter(key for side in sides for key in side).items() if n > 1}


@needs("dicom_ct")
def test_scanner_split_requires_block_option_when_vendor_has_one_patient() -> None:
    folder = str(REAL_DATA / "dicom_ct")
    error = catch_split_error(
        "E304",
        Dicom(folder, label="kernel_group").list_samples({}, 0),
        TWINS,
        ByScanner(),
        0.2,
        0.2,
        7,
    )
    assert "PHILIPS has 1 patient" in error.problem
    assert "data.block" in error.fix
    for label in ("kernel_group", "kernel", "manufacturer"):
        whole = Dicom(folder, label=label, block=2).list_samples({}, 0)  # type: ignore[arg-type]
        for seed in range(5):
            made = split_into_shards(whole, TWINS, ByScanner(), 0.2, 0.2, seed)
            assert not mixed_up(made)
            assert {s.scanner.split()[0] for s in made["ct-01"].test} == set(VENDORS)
            assert [{s.scanner.split()[0] for s in shard.train} for shard in made.values()] == [
                {v} for v in VENDORS
            ]


@needs("sars_cov2_ct")
@pytest.mark.slow
def test_dirichlet_split_of_real_covid_data_has_no_patient_overlap() -> None:
    whole = Images(str(REAL_DATA / "sars_cov2_ct"), block=10).list_samples({}, 0)
    for seed in range(5):
        made = split_into_shards(
            whole, [f"ct-{i:02d}" for i in range(1, 7)], Dirichlet(0.5), 0.2, 0.2, seed
        )
        assert not mixed_up(made)
        assert (
            sum(len(s.train) + len(s.validation) for s in made.values()) + len(made["ct-01"].test)
            == 621
        )
        assert 0.4 < np.mean([s.label for s in made["ct-01"].test]) < 0.6


# --- test patients of each site
# ---------------------------------------------------------------------------------


@pytest.mark.parametrize("split", SPLITS, ids=lambda split: type(split).__name__)
def test_local_test_set_matches_training_distribution_of_its_site(split: PatientSplit) -> None:
    whole = catalogue(4, 240)
    made = split_into_shards(whole, TWINS, split, 0.25, 0.2, 3)
    label = {
        sample.patient: VENDORS.index(sample.scanner.split(" ")[0]) for sample in whole.samples
    }
    if not isinstance(split, ByScanner):
        by_patient = {key: [s for s in whole.samples if s.patient == key] for key in label}
        label = {key: majority_label(samples) for key, samples in by_patient.items()}
    common = patients(made["ct-01"].test)
    assert sorted(key for shard in made.values() for key in patients(shard.own_test)) == sorted(
        common
    )
    for shard in made.values():
        others = Counter(label[key] for key in patients(shard.train + shard.validation))
        own = Counter(label[key] for key in patients(shard.own_test))
        assert all(own[kind] == pytest.approx(n / 3, abs=2.5) for kind, n in others.items())
        assert own.keys() <= others.keys()


def test_held_out_site_is_excluded_from_training_and_shared_test_set() -> None:
    made = split_into_shards(catalogue(4, 120), TWINS, Iid(), 0.25, 0.2, 3, ["north"])
    left_out = patients(made["north"].test)
    assert len(left_out) == pytest.approx(120 / 5, abs=2)
    assert made["north"].train == made["north"].validation == ()
    for twin in TWINS:
        assert not patients(made[twin].train + made[twin].validation + made[twin].test) & left_out
