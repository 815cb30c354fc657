"""The site's ledger charges patients, and no operation on files gives their budget back."""

import errno
import os
import shutil
import sqlite3
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pftl.core import codes
from p2pftl.core.errors import P2pftlError
from p2pftl.data.bags import Bags, Pooling
from p2pftl.data.cohort import Cohort
from p2pftl.data.patients import make_sample_identity
from p2pftl.hospital.consortium.restore import end_hold
from p2pftl.hospital.ledger.ledger_file import make_ledger_backup_folder
from p2pftl.hospital.membership.site import Site, SiteLimits, open_site
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.hospital.privacy.twin_ledger import TrainingPatients, TwinLedger
from tests.support.hospital.ledgers import make_cohort, make_site, open_ledger, release

LEDGER = "privacy/ledger.sqlite"


@pytest.fixture
def site(tmp_path: Path) -> Site:
    """A new site; its budget is 8."""
    return make_site(tmp_path / "site")


def train(site: Site, federation: str, cohort: Cohort, **options: Any) -> TwinLedger:
    ledger = open_ledger(site, federation, is_batched=False, **options)
    ledger.unbooked = TrainingPatients.from_cohort(cohort)
    ledger.charge_training_patients()
    return ledger


def read_error(action: Callable[[], object]) -> P2pftlError:
    with pytest.raises(P2pftlError) as caught:
        action()
    return caught.value


def test_privacy_ledger_releases_each_patient_once_per_federation_across_twins(site: Site) -> None:
    assert release(site, "one", make_cohort(range(6)), epsilon=1) == 6
    assert release(site, "one", make_cohort(range(9)), epsilon=1) == 3
    assert release(site, "one", make_cohort(range(10)), epsilon=1, twin="b") == 1


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("cost", "federations"),
    [({"epsilon": 3}, 6), ({"epsilon": 5}, 2), ({"epsilon": 8, "delta": 1e-4}, 1)],
)
def test_privacy_ledger_accumulates_epsilon_and_delta_across_federations(
    site: Site, cost: dict[str, float], federations: int
) -> None:
    found = [release(site, str(k), make_cohort([0]), **cost) for k in range(7)]
    assert found == [1] * federations + [0] * (7 - federations)


def test_gaussian_releases_compose_exactly(site: Site) -> None:
    totals = []
    for federation in "abcdef":
        release(site, federation, make_cohort([0]), epsilon=3)
        totals.append(float(describe_budget(site).partition("up to ")[2].split()[0]))
    assert totals == [3, 4.46, 5.66, 6.71, 7.67, 8.56]


@pytest.mark.parametrize("has_copy", [True, False])
def test_ledger_of_version_0_4_0_is_refused_and_left_unchanged(site: Site, has_copy: bool) -> None:
    release(site, "one", make_cohort([0]))
    ledger = site.folder / LEDGER
    copy = make_ledger_backup_folder(site) / "ledger.sqlite"
    for file in (ledger, copy):
        with closing(sqlite3.connect(file)) as old:
            old.executescript("DROP TABLE decisions; PRAGMA user_version = 0;")
    if not has_copy:
        copy.unlink()
    content = ledger.read_bytes()
    error = read_error(lambda: release(site, "two", make_cohort([0])))
    assert (error.code, error.where) == (codes.INCOMPATIBLE_VERSION, str(ledger))
    assert (ledger.read_bytes(), copy.exists()) == (content, has_copy)


def test_unreachable_copy_of_the_ledger_is_not_replaced_as_if_it_were_missing(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    release(site, "one", make_cohort([0]))
    copy = make_ledger_backup_folder(site) / "ledger.sqlite"
    content = copy.read_bytes()
    stat = os.stat

    def fail_for_copy(path: Any, **options: Any) -> os.stat_result:
        if str(path) == str(copy):
            raise OSError(errno.EIO, "the network drive does not answer")
        return stat(path, **options)

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail_for_copy)
        read_error(lambda: release(site, "two", make_cohort([1])))
    assert copy.read_bytes() == content


def test_dp_sgd_that_spends_all_delta_leaves_no_budget_for_statistics(site: Site) -> None:
    train(site, "one", make_cohort([0]), epsilon=1, delta=1e-4)
    assert release(site, "two", make_cohort([0]), epsilon=1) == 0


def test_privacy_ledger_recognises_patient_by_id_or_image_hash(site: Site) -> None:
    release(site, "one", make_cohort(range(4)))
    assert release(site, "two", make_cohort(range(4), scan="follow-up")) == 0
    assert release(site, "two", make_cohort(reversed(range(5)), name="new"), twin="b") == 1
    assert release(site, "two", make_cohort(range(4), name="new", scan="third")) == 0
    content = (site.folder / LEDGER).read_bytes()
    assert b"scan" not in content
    assert make_cohort([0]).identities[0].patient[0][:8] not in content


def test_privacy_ledger_sums_spent_budget_when_patient_records_merge(site: Site) -> None:
    release(site, "one", make_cohort([0]), epsilon=5)
    release(site, "two", make_cohort([0], name="alias", scan="other"), epsilon=5)
    assert release(site, "three", make_cohort([0], scan="other"), epsilon=5) == 0


def test_only_one_concurrent_privacy_charge_for_same_patients_succeeds(site: Site) -> None:
    cohort, rows = make_cohort(range(20)), np.ones(20, bool)
    ledgers = [open_ledger(site, str(k // 2), "ab"[k % 2]) for k in range(6)]
    with ThreadPoolExecutor(6) as pool:
        won = [
            *pool.map(lambda ledger: ledger.charge_privacy_budget(cohort, rows, b"sent"), ledgers)
        ]
    assert sum(won) == 1
    assert [ledger.read_state() for ledger in ledgers] == [b"sent" * one for one in won]


def test_dp_training_and_statistics_releases_share_one_privacy_budget(site: Site) -> None:
    ledger = train(site, "one", make_cohort(range(4)))
    assert release(site, "two", make_cohort(range(4))) == 0
    for federation, twin in (("two", "a"), ("one", "b")):
        error = read_error(lambda: train(site, federation, make_cohort([3, 9]), twin=twin))  # noqa: B023
        assert error.code == codes.SITE_LIMIT
    ledger.refund_unspent_epsilon(0.5)
    assert release(site, "two", make_cohort(range(4))) == 4
    assert "4 patients spent up to 7.5" in describe_budget(site)


def test_non_private_release_exhausts_patient_privacy_budget(site: Site) -> None:
    lenient = replace(site, config=replace(site.config, limits=SiteLimits(allow_non_private=True)))
    train(lenient, "one", make_cohort(range(4)), epsilon=np.inf, delta=0.0).refund_unspent_epsilon(
        1.0
    )
    assert release(lenient, "two", make_cohort(range(2))) == 2
    assert release(site, "three", make_cohort(range(6)), epsilon=0.1) == 2


@pytest.mark.quick_cases(3)
@pytest.mark.parametrize("damage", ["delete", "folder", "empty", "half", "tail", "other site"])
@pytest.mark.parametrize("has_copy", [True, False])
def test_missing_or_corrupt_privacy_ledger_is_detected(
    site: Site, damage: str, has_copy: bool
) -> None:
    release(site, "one", make_cohort(range(4)))
    file, copy = site.folder / LEDGER, make_ledger_backup_folder(site) / "ledger.sqlite"
    content = file.read_bytes()
    if damage == "other site":
        release(other := make_site(site.folder.with_name("other")), "one", make_cohort([9]))
        shutil.copy(other.folder / LEDGER, file)
    elif damage in ("delete", "folder"):
        file.unlink() if damage == "delete" else shutil.rmtree(file.parent)
    else:
        file.write_bytes(content[: {"empty": 0, "half": len(content) // 2, "tail": -9}[damage]])
    if not has_copy:
        copy.unlink()
    error = read_error(lambda: release(site, "two", make_cohort(range(4))))
    assert error.code == read_error(lambda: describe_budget(site)).code
    assert (error.code, str(copy) in error.fix) == (codes.DAMAGED_PRIVACY_BUDGET, has_copy)
    if has_copy:
        file.parent.mkdir(exist_ok=True)
        shutil.copy(copy, file)
        assert release(site, "two", make_cohort(range(4))) == 0


@pytest.mark.parametrize("has_ledger", [True, False])
def test_site_backup_or_clone_does_not_restore_spent_privacy_budget(
    site: Site, has_ledger: bool
) -> None:
    if has_ledger:
        release(site, "early", make_cohort([99]))
    backup = open_site(shutil.copytree(site.folder, site.folder.with_name("backup")))
    release(site, "one", make_cohort(range(4)))
    assert open_ledger(backup, "one").read_state() == b"one"
    end_hold(backup)
    assert release(backup, "two", make_cohort(range(6))) == 2
    end_hold(site)
    assert release(site, "three", make_cohort(range(6))) == 0


def test_privacy_ledger_survives_migration_but_detects_diverged_copies(
    site: Site, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    release(site, "one", make_cohort(range(4)))
    moved = open_site(shutil.copytree(site.folder, tmp_path / "moved"))
    with monkeypatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path / "machine"))
        end_hold(moved)
        assert release(moved, "two", make_cohort(range(6))) == 2
    release(site, "three", make_cohort([7]))
    assert read_error(lambda: describe_budget(moved)).code == codes.DAMAGED_PRIVACY_BUDGET


def test_privacy_ledger_backup_inside_site_folder_is_rejected(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HOME", str(site.folder))
    assert read_error(lambda: release(site, "one", make_cohort([0]))).code == codes.INVALID_SITE


def test_first_key_slices_of_each_study_persist_across_federations(site: Site) -> None:
    patients = np.arange(60) // 3
    identities = tuple(make_sample_identity([f"patient {k // 3}"], [bytes([k])]) for k in range(60))
    pixels = np.zeros((60, 1, 1), np.uint8)
    cohort = Cohort(pixels, patients % 2, "grey", patients=patients, identities=identities)

    def publish(federation: str, is_key: Any) -> Any:
        bags = Bags("study", patients, patients, Pooling(0.05, 0), is_key=is_key)
        ledger = open_ledger(site, federation)
        return ledger.select_images_for_noiseless_sharing(
            replace(cohort, bags=bags), np.ones(60, bool), 10
        )

    is_first = np.arange(60) % 3 == 0
    assert publish("one", None).all()
    assert (publish("one", is_first) == is_first).all()
    assert (publish("two", ~is_first) == is_first).all()
    assert publish("two", None).all()


def test_patient_anonymity_groups_persist_across_federations_twins_and_renames(site: Site) -> None:
    def publish(ledger: TwinLedger, cohort: Cohort, least: int = 10) -> int:
        return int(
            ledger.select_images_for_noiseless_sharing(
                cohort, np.ones(len(cohort), bool), least
            ).sum()
        )

    assert publish(open_ledger(site, "one"), make_cohort(range(40)), least=1) == 40
    ledger = open_ledger(site, "two", "b")
    renamed = make_cohort(range(1, 43), name="renamed")
    assert publish(ledger, renamed) == publish(ledger, renamed) == 30
    (note,) = ledger.notes
    assert [word for word in note.split() if word.isdigit()] == ["12", "3", "10", "9"]
    assert publish(ledger, make_cohort(range(40), scan="converted")) == 0
    assert publish(open_ledger(site, "one"), make_cohort(range(40))) == 40
