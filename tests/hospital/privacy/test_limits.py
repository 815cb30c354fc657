"""A site's limits on privacy, attacked from the command line by the organiser and by accident."""

import os
import re
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import codes, events
from p2pftl.core.errors import UsageError
from p2pftl.data.cohort import Cohort, number_patients
from p2pftl.gossip_lda.policy import LdaHead, Records
from p2pftl.hospital.admission import validate_and_ask_consent
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.privacy.budget import check_budget, describe_budget, make_ledger_opener
from p2pftl.hospital.site_plan import read_site_data
from p2pftl.reporting.results.event_log import read_events
from tests.support.cases import slow
from tests.support.hospital.nodes import SCENARIO, federate, name_patients, p2pftl, read_error
from tests.support.hospital.single_site import ALONE, PRIVATE, edit, init, join, run

BLOCKS = {"data": SCENARIO["data"] | {"block": 1}}


def list_events(folder: Path, kind: type[events.Event]) -> list[Any]:
    return [event for _, event in read_events(folder / "events.msgpack") if type(event) is kind]


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("is_old", [False, True])
@pytest.mark.parametrize("privacy", [None, {"noise": 1}, slow({"epsilon": 1, "unit": "image"})])
def test_site_rejects_non_private_federation_unless_operator_allows(
    tmp_path: Path, privacy: Any, is_old: bool
) -> None:
    init(tmp_path, named=True)
    if is_old:
        edit(tmp_path, limits={"code": [], "max_epsilon": None, "min_patients": 1})
    error = read_error(join(tmp_path, "run", privacy=privacy, transfer="head"))
    assert error.startswith(codes.SITE_LIMIT)
    assert "privacy: {epsilon" in error
    assert "allow_non_private" in error
    assert not [*tmp_path.glob("north/site/lung-*")]
    edit(tmp_path, limits={"allow_non_private": True})
    assert join(tmp_path, "site", "service", privacy=privacy, transfer="head").exit_code == 0


def test_max_epsilon_is_enforced_even_when_non_private_runs_are_allowed(
    tmp_path: Path,
) -> None:
    init(tmp_path)
    edit(tmp_path, limits={"allow_non_private": True, "max_epsilon": 8})
    assert "max_epsilon: null" in read_error(join(tmp_path))


@pytest.mark.parametrize(
    ("options", "changes"),
    [
        ((), PRIVATE),
        slow(("--allow-non-private",), {"method": "gossip_lda"}),
        slow(("--allow-non-private",), {"method": "gossip_lda"} | BLOCKS),
    ],
)
def test_per_patient_privacy_limits_reject_data_without_patient_ids(
    tmp_path: Path, options: tuple[str, ...], changes: dict[str, Any]
) -> None:
    init(tmp_path, *options)
    result = join(tmp_path, **changes)
    assert read_error(result).startswith(codes.SITE_LIMIT)
    assert "manifest" in read_error(result)
    assert not re.search("privacy .* per patient", result.output)


def test_blocks_of_files_are_refused_under_privacy_before_consent(tmp_path: Path) -> None:
    init(tmp_path, "--files-per-patient=3")
    organised = federate(tmp_path, sites="north", topology=ALONE, **PRIVATE, **BLOCKS)
    for result in (organised, join(tmp_path, **PRIVATE)):
        assert read_error(result).startswith(codes.PRIVACY_LEAK)
        assert "file,label,patient" in read_error(result)
        assert "per patient" not in result.output


@pytest.mark.slow
def test_site_files_per_patient_setting_overrides_organiser_setting(tmp_path: Path) -> None:
    init(tmp_path, "--allow-non-private", "--files-per-patient=3")
    result = join(tmp_path, **BLOCKS)
    assert result.exit_code == 0, result.output
    admission = validate_and_ask_consent(
        open_site(tmp_path / "north/site"), tmp_path / "lung.federation", str
    )
    catalogue = read_site_data(admission.file, admission.site, admission.folder)["ct-01"].catalogue
    assert [int(sample.patient[1:]) for sample in catalogue.samples] == sorted([1, 2, 3, 4] * 3)


@pytest.mark.slow
def test_site_check_warns_when_keyed_hash_draws_no_test_patient(tmp_path: Path) -> None:
    init(tmp_path, named=True)
    result = join(tmp_path, **PRIVATE, data=SCENARIO["data"] | {"test": 1e-9})
    assert result.exit_code == 0, result.output
    assert re.search(f"note .*{codes.TOO_FEW_PATIENTS} no test patients", result.output)
    assert re.search("privacy .* per named patient", result.output)
    assert "privacy budget: epsilon 8 for each patient; nothing spent" in result.output


@pytest.mark.slow
def test_privacy_check_counts_exhausted_patients_and_fails_when_none_remain(tmp_path: Path) -> None:
    init(tmp_path, named=True)
    assert join(tmp_path, "site", "service", **PRIVATE).exit_code == 0
    site = open_site(tmp_path / "north/site")
    admission = validate_and_ask_consent(site, tmp_path / "lung.federation", str)
    found = read_site_data(admission.file, site, admission.folder)["ct-01"]
    scenario = replace(found.scenario, knowledge=LdaHead(), exchange=Records())
    plan: Any = replace(found, scenario=scenario)
    train, first, second = found.shards["ct-01"].train, bytes(32), bytes(range(32))
    identities = tuple(map(found.catalogue.map_identities().__getitem__, train))
    cohort: Cohort = replace(
        found.scenario.data.source.read(train),
        patients=number_patients(train),
        identities=identities,
    )
    ledger = make_ledger_opener(site, plan, "ct-01", first)("ct-01")
    ledger.seal = None  # only the budget is tested here
    ledger.charge_training_patients()
    assert check_budget(site, {"ct-01": plan}, second) == 0
    assert ledger.charge_privacy_budget(cohort, np.arange(len(train)) < 2, b"")
    assert check_budget(site, {"ct-01": plan}, second) == 2
    assert ledger.charge_privacy_budget(cohort, ledger.mask_unreleased_images(cohort), b"")
    assert check_budget(site, {"ct-01": plan}, first) == 0  # it can still be started again
    with pytest.raises(UsageError) as caught:
        check_budget(site, {"ct-01": plan}, second)
    assert caught.value.code == codes.SITE_LIMIT


def test_consent_screen_warns_of_membership_inference_without_dp(tmp_path: Path) -> None:
    init(tmp_path, "--allow-non-private")
    assert "whether an image was" in join(tmp_path, "site", "service").output
    assert "whether an image was" not in join(tmp_path, "site", "service", **PRIVATE).output


def test_systemd_unit_grants_write_access_to_privacy_ledger_backup(tmp_path: Path) -> None:
    init(tmp_path, "--allow-non-private")
    unit, home = join(tmp_path, "site", "service").stdout, os.environ["XDG_STATE_HOME"]
    (folder,) = Path(home).glob("p2pftl/*")
    assert f"\nEnvironment=XDG_STATE_HOME={home}\nReadWritePaths={folder}\n" in unit


@pytest.mark.slow
def test_deleting_run_or_moving_data_does_not_restore_privacy_budget(tmp_path: Path) -> None:
    init(tmp_path, named=True)
    folder = run(tmp_path, **PRIVATE)
    assert len(list_events(folder, events.TrainingFinished)) == 2
    shutil.rmtree(folder)
    again = p2pftl(tmp_path, "run", "lung.federation", "--site=north/site", "--executor=local")
    assert not list_events(folder, events.TrainingFinished), again.output
    assert all(event.exhausted for event in list_events(folder, events.PrivacySpent))
    moved = (tmp_path / "north/ct").rename(tmp_path / "elsewhere")
    for file in [*moved.rglob("*.png")]:
        file.rename(file.with_stem(f"scan-{9 - int(file.stem)}"))
    edit(tmp_path, twins={"ct-01": {"manifest": str(name_patients(moved))}})
    assert read_error(join(tmp_path, **PRIVATE)).startswith(codes.SITE_LIMIT)
    assert join(tmp_path, privacy={"epsilon": 1.9}, transfer="head").exit_code == 0


@pytest.mark.slow
def test_statistics_of_two_federations_do_not_isolate_withdrawn_patient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from p2pftl.gossip_lda.record_store import RecordStore

    counts, publish = [], RecordStore.sign_and_store

    def keep_counts(store: RecordStore, part: int, values: Any, version: int) -> bool:
        counts.extend([values[4:12].view("<f4")] * (part == 0))
        return publish(store, part, values, version)

    monkeypatch.setattr(RecordStore, "sign_and_store", keep_counts)
    init(tmp_path, "--allow-non-private", "--files-per-patient=1", count=40)
    run(tmp_path, method="gossip_lda")
    admission = validate_and_ask_consent(
        open_site(tmp_path / "north/site"), tmp_path / "lung.federation", str
    )
    found = read_site_data(admission.file, admission.site, admission.folder)["ct-01"]
    train = found.shards["ct-01"].train
    assert f"{len(train)} patients shared without" in describe_budget(admission.site)
    Path(train[-1].file).unlink()
    notices = list_events(run(tmp_path, method="gossip_lda"), events.Notice)
    leaving = counts[0] - counts[-1]
    assert (counts[0].sum(), leaving.sum()) == (len(train), 10)
    assert leaving.min() >= 3
    assert sum("holds back 9 patients" in notice.text for notice in notices) == 1
