"""Attack the data profile that a site shares."""

import asyncio
import json
import shutil
from collections import Counter
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import yaml

from p2pftl.data.cohort import Catalogue
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.profiles import BINS, DataProfile
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.holdout import list_site_samples
from p2pftl.hospital.membership.site import Site, create_site, open_site
from p2pftl.hospital.network.status import TwinStatus
from p2pftl.hospital.privacy.patients import group_files_into_patients
from p2pftl.hospital.privacy.shared_profile import (
    add_noise_to_profile,
    get_or_renew_noisy_profile,
    share_profile,
)
from p2pftl.hospital.site_plan import read_site_data
from tests.support.cases import slow
from tests.support.hospital.consent_steps import agree, make, read_consent
from tests.support.hospital.nodes import Sites, init_sites, write_pictures

NO_PIXELS = np.zeros((0, BINS))


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Images:
    """60 healthy pictures, then 60 ill ones."""
    write_pictures(folder := tmp_path_factory.mktemp("ct"), 0, count=60)
    return Images(str(folder), size=16, classes=("healthy", "ill"))


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return create_site(tmp_path / "site", {"name": "a", "via": ["b"], "twins": {"ct": {}}})


def select(source: Images, rows: slice, files_per_patient: int = 1) -> Catalogue:
    whole = group_files_into_patients(list_site_samples(source, 0), files_per_patient)
    return replace(whole, samples=whole.samples[rows], identities=whole.identities[rows])


def test_data_profile_suppresses_small_counts_by_patients_not_images(
    site: Site, source: Images
) -> None:
    assert get_or_renew_noisy_profile(site, "ct", source, list_site_samples(source, 0)) is None
    assert get_or_renew_noisy_profile(site, "ct", source, select(source, slice(57), 3)) is None
    shared = get_or_renew_noisy_profile(site, "ct", source, select(source, slice(60 + 27), 3))
    assert shared is not None
    assert [*shared.classes] == ["healthy"]


@pytest.mark.parametrize("total", [20, 100])
def test_suppressed_class_count_cannot_be_recovered_from_exact_total(total: int) -> None:
    """Whatever a member sees, its best guess among the ten small counts is mostly wrong."""
    seen: dict[int, Counter[int]] = {}
    for small in [*range(10)] * 1000:
        exact = DataProfile(total, {"healthy": total - small, "ill": small})
        (count,) = add_noise_to_profile(exact, NO_PIXELS, 10).classes.values()
        seen.setdefault(total - count, Counter())[small] += 1
    assert sum(max(own.values()) for own in seen.values()) / 10_000 < 0.3
    assert all(max(own.values()) < own.total() / 2 for own in seen.values() if own.total() > 200)


def test_data_profile_omits_rare_ct_kernels_thicknesses_and_intensities() -> None:
    shares = np.eye(BINS)[[0] * 21 + [BINS - 1] * 9]
    exact = DataProfile(30, {}, {"GE BONE": 9, "GE SOFT": 21}, {"1 mm": 29, "7 mm": 1})
    shared = add_noise_to_profile(exact, shares, 10)
    assert [*shared.kernels, *shared.thicknesses] == ["GE SOFT", "1 mm"]
    assert shared.histogram == (0.7, *[0] * (BINS - 1))


def test_shared_data_profile_is_unchanged_until_patient_count_doubles(
    site: Site, source: Images, tmp_path: Path
) -> None:
    backup, data = shutil.copytree(site.folder, tmp_path / "backup"), select(source, slice(40))
    first = get_or_renew_noisy_profile(site, "ct", source, data)
    assert first is not None
    for rows in (slice(40), slice(41), slice(1, 40), slice(1), slice(79)):
        assert get_or_renew_noisy_profile(site, "ct", source, select(source, rows)) == first
    assert get_or_renew_noisy_profile(open_site(backup), "ct", source, data) == first
    assert get_or_renew_noisy_profile(site, "renamed", source, data) is None
    relabelled = replace(data, classes=("young", "old"))
    assert get_or_renew_noisy_profile(site, "ct", source, relabelled) == replace(first, classes={})
    doubled = get_or_renew_noisy_profile(site, "ct", source, select(source, slice(80)))
    assert doubled is not None
    assert [*doubled.classes] == ["healthy", "ill"]


def make_desk(sites_folder: Path, limits: dict[str, Any], **changes: Any) -> None:
    init_sites(sites_folder, "--share-profile", named=True)
    for file in sites_folder.glob("*/site/site.yaml"):
        settings = yaml.safe_load(file.read_text())
        settings["limits"] |= {"min_patients": 5, **limits}
        file.write_text(yaml.safe_dump(settings))
    make(sites_folder, **changes)


@pytest.mark.parametrize(
    ("limits", "epsilon"),
    [
        ({}, None),
        slow({"share_profile": False}, None),
        slow({}, 3),
        slow({"allow_non_private": False}, 3),
    ],
)
def test_data_profile_is_shared_only_when_site_allows_and_dp_is_off(
    tmp_path: Path, limits: dict[str, Any], epsilon: int | None
) -> None:
    make_desk(tmp_path, limits, privacy=epsilon and {"epsilon": epsilon})
    is_named = "histogram" in read_consent(tmp_path)["leaves"]
    south = validate_and_ask_consent(
        open_site(tmp_path / "south/site"), tmp_path / "lung.federation", str
    )
    data = read_site_data(south.file, south.site, south.folder)["ct-02"]
    assert bool(share_profile(south.site, "ct-02", data)) == is_named == (not (limits or epsilon))


@pytest.mark.slow
def test_sites_exchange_data_profiles_before_training(tmp_path: Path) -> None:
    make_desk(tmp_path, {})
    agree(tmp_path, "north")
    north = validate_and_ask_consent(
        open_site(tmp_path / "north/site"), tmp_path / "lung.federation", str
    )

    async def check() -> None:
        async with Sites({"north": north.site}).serve("north", north.members) as state:
            for name in ("south", "west"):
                result = await asyncio.to_thread(agree, tmp_path, name, "check")
                assert result.exit_code == 0, result.output
            shared = state.board.list_profiles()
        assert [one.suppressed_below for one in shared.values()] == [5, 5]
        rows = {line.split()[0]: line.split()[1:] for line in result.stdout.splitlines()}
        assert (rows["ct-02"][0], rows["ct-03"][0]) == (f"~{shared['ct-02'].patients}", "12")

    asyncio.run(check())


@pytest.mark.parametrize(
    "fault", [{"histogram": [0.5]}, {"patients": -1}, {"classes": {"x" * 999: 1}}, {"names": []}]
)
def test_malformed_peer_data_profile_is_rejected(fault: dict[str, Any]) -> None:
    sound = asdict(DataProfile(12, {"ill": 12}, histogram=(0.0,) * BINS))
    TwinStatus.model_validate_json(json.dumps({"profile": sound}))
    with pytest.raises(ValueError, match="profile"):
        TwinStatus.model_validate_json(json.dumps({"profile": sound | fault}))
