"""The `domains` source: classes, patients and test images per twin, without overlap."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.core.utils.rng import make_generator
from p2pftl.data.acquisition_settings import AcquisitionSettings
from p2pftl.data.cohort import Cohort, Sample
from p2pftl.data.sources.domains import (
    Domain,
    Domains,
    convert_to_8_bit,
    domain_of,
    make_twin_shards,
)
from p2pftl.data.sources.npz import Npz
from p2pftl.data.split import Iid
from p2pftl.scanner.synthetic.sources.thorax import SyntheticCT

TWINS = ("ct-01", "ct-02")


def archive(folder: Path, name: str, classes: int, count: int = 24) -> Npz:
    images = make_generator(1, name).integers(1, 255, (count, 16, 16), dtype=np.uint8)
    path = folder / f"{name}.npz"
    np.savez(path, train_images=images, train_labels=np.arange(count) % classes)
    return Npz(str(path), size=16, classes=tuple(f"{name} {k}" for k in range(classes)))


@pytest.fixture
def domains(tmp_path: Path) -> Domains:
    return Domains(
        {
            "wrist": Domain(archive(tmp_path, "wrist", 2)),
            "skull": Domain(archive(tmp_path, "skull", 3), max_patients=4),
        },
        size=16,
    )


def scanners(names: tuple[str, ...] = TWINS) -> dict[str, AcquisitionSettings]:
    return dict.fromkeys(names, AcquisitionSettings())


def catch_domain_error(what: Callable[[], object], code: str) -> str:
    with pytest.raises(DataError) as caught:
        what()
    assert caught.value.code == code, str(caught.value)
    return str(caught.value)


def test_domains_are_assigned_to_twins_in_order_with_their_own_classes(domains: Domains) -> None:
    found = domains.list_samples(scanners(), 1)
    assert domains.assign_domains(TWINS) == {"ct-01": "wrist", "ct-02": "skull"}
    assert found.classes_by_twin == {
        "ct-01": ("wrist 0", "wrist 1"),
        "ct-02": ("skull 0", "skull 1", "skull 2"),
    }
    assert len(found.classes) == 3
    assert {sample.label for sample in found.samples if domain_of(sample) == "wrist"} == {0, 1}


def test_domain_is_assigned_to_twin_with_same_name(domains: Domains) -> None:
    names = ("skull", "wrist")
    assert domains.assign_domains(names) == {"skull": "skull", "wrist": "wrist"}
    assert domains.list_samples(scanners(names), 1).classes_by_twin["wrist"] == (
        "wrist 0",
        "wrist 1",
    )


def test_domain_split_has_no_patient_overlap_across_splits_or_twins(domains: Domains) -> None:
    found = domains.list_samples(scanners(), 1)
    made = make_twin_shards(domains, found, TWINS, Iid(), 0.3, 0.2, 1)
    parts = [
        {sample.patient for sample in part}
        for shard in made.values()
        for part in (shard.train, shard.validation, shard.test)
    ]
    assert all(parts)
    assert sum(map(len, parts)) == len(set().union(*parts)) == len(found.samples)
    assert {domain_of(sample) for sample in (*made["ct-02"].train, *made["ct-02"].test)} == {
        "skull"
    }


def test_domain_max_patients_draws_seeded_subset_per_class(
    domains: Domains,
) -> None:
    def kept(seed: int) -> list[int]:
        return [
            sample.index
            for sample in domains.list_samples(scanners(), seed).samples
            if domain_of(sample) == "skull"
        ]

    assert len(kept(1)) == 12
    assert kept(1) == kept(1) != kept(2)


def test_complementary_domain_shares_partition_the_dataset(
    tmp_path: Path,
) -> None:
    source = archive(tmp_path, "wrist", 3)
    both = Domains({"a": Domain(source, share=(0.0, 0.7)), "b": Domain(source, share=(0.7, 1.0))})
    for seed in (1, 2):
        found = both.list_samples(scanners(), seed).samples
        held = {
            name: {(one.file, one.index, one.label) for one in found if domain_of(one) == name}
            for name in ("a", "b")
        }
        whole = Domains({"a": Domain(source)}).list_samples(scanners(("a",)), seed).samples
        assert not held["a"] & held["b"]
        assert held["a"] | held["b"] == {(one.file, one.index, one.label) for one in whole}
        assert {one[2] for one in held["b"]} == {0, 1, 2}
    overlapping = Domains(
        {"a": Domain(source, share=(0.0, 0.7)), "b": Domain(source, share=(0.5, 1.0))}
    )
    assert len({one.location for one in whole}) == len(whole)
    assert "image in common" in catch_domain_error(
        lambda: overlapping.list_samples(scanners(), 1), "E306"
    )


def test_mixed_domain_batch_returns_pixels_of_each_source(domains: Domains) -> None:
    samples = domains.list_samples(scanners(), 1).samples
    chosen = (samples[3], samples[30], samples[0])
    cohort = domains.read(chosen)
    assert cohort.unit == "grey"
    assert cohort.pixels.dtype == np.uint8
    assert cohort.pixels.shape == (3, 16, 16)
    for pixels, sample in zip(cohort.pixels, chosen, strict=True):
        with np.load(sample.file) as file:
            np.testing.assert_array_equal(pixels, file["train_images"][sample.index])
    assert domains.read(()).pixels.shape == (0, 16, 16)


def test_hu_to_grey_conversion_applies_window_and_resizes() -> None:
    pixels = np.full((1, 32, 32), -550, np.int16)
    pixels[0, :16] = 3000
    found = convert_to_8_bit(Cohort(pixels, np.zeros(1, np.int64), "HU"), 16)
    assert found.shape == (1, 16, 16)
    assert set(found[0, :8].ravel()) == {255}
    assert set(found[0, 8:].ravel()) <= {127, 128}


def test_synthetic_domains_generate_different_patients() -> None:
    both = Domains(
        {
            "a": Domain(SyntheticCT(patients=8, slices=1)),
            "b": Domain(SyntheticCT(patients=8, slices=1)),
        }
    )
    found = both.list_samples(scanners(), 1)
    assert found.synthetic
    labels = {
        name: [one.label for one in found.samples if domain_of(one) == name] for name in ("a", "b")
    }
    assert labels["a"] != labels["b"]  # drawn from seeds of their own


def test_domains_source_rejects_image_shared_by_two_domains(tmp_path: Path) -> None:
    source = archive(tmp_path, "wrist", 3)
    shared = Domains(
        {
            "a": Domain(source, keep_classes=("wrist 0", "wrist 1")),
            "b": Domain(source, keep_classes=("wrist 1", "wrist 2")),
        }
    )
    assert "image in common" in catch_domain_error(
        lambda: shared.list_samples(scanners(), 1), "E306"
    )
    other = Domain(archive(tmp_path, "foot", 4), keep_classes=("foot 0", "foot 1"))
    apart = Domains({"a": other, "b": Domain(source, keep_classes=("wrist 1", "wrist 2"))})
    assert apart.list_samples(scanners(), 1).classes_by_twin["ct-02"] == ("wrist 1", "wrist 2")


def test_domains_source_rejects_invalid_configuration(domains: Domains, tmp_path: Path) -> None:
    catch_domain_error(lambda: domains.list_samples(scanners(("x", "y", "z")), 1), "E303")
    catch_domain_error(lambda: replace(domains, left_out="ankle"), "E303")
    source = archive(tmp_path, "wrist", 3)
    assert "0.5 to 0.5" in catch_domain_error(
        lambda: Domains({"a": Domain(source, share=(0.5, 0.5))}), "E303"
    )
    assert "class" in catch_domain_error(
        lambda: Domains({"a": Domain(source, share=(0.0, 0.01))}).list_samples(scanners(("a",)), 1),
        "E304",
    )
    catch_domain_error(
        lambda: Domains({"a": Domain(source, keep_classes=("wrist 0", "hand"))}).list_samples(
            scanners(("a",)), 1
        ),
        "E333",
    )
    catch_domain_error(
        lambda: Domains({"a": Domain(source, keep_classes=("wrist 0",))}).list_samples(
            scanners(("a",)), 1
        ),
        "E302",
    )


def test_held_out_domain_maps_to_twin_by_position_or_name(domains: Domains) -> None:
    out = replace(domains, left_out="skull")
    assert [name for name in TWINS if out.is_left_out(name, TWINS)] == ["ct-02"]
    assert [name for name in ("skull", "wrist") if out.is_left_out(name, ("skull", "wrist"))] == [
        "skull"
    ]
    assert not any(domains.is_left_out(name, TWINS) for name in TWINS)


def test_sample_location_depends_on_split_for_npz_but_not_png() -> None:
    train, test = (Sample("a.npz", 3, 0, f"{part}-3", split=part) for part in ("train", "test"))
    assert train.location != test.location
    assert train.location == replace(train, label=1, patient="p").location
    assert (
        Sample("a.png", 0, 0, "p", split="train").location
        == Sample("a.png", 0, 0, "p", split="test").location
    )
