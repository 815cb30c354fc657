"""A backup holds no identity, and a restore undoes no decision and repeats no release."""

import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

from p2pftl.core import codes, events
from p2pftl.core.errors import CheckpointError
from p2pftl.hospital.backup import write_backup
from p2pftl.hospital.consortium.experiments import find_experiment
from p2pftl.hospital.ledger.ledger_file import (
    detect_restore,
    get_xdg_state_home,
    make_ledger_backup_folder,
    read_decisions,
)
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.site import Site, open_site
from p2pftl.hospital.pacs.intake.rejection import delete_rejected_objects
from p2pftl.hospital.privacy.budget import describe_budget
from tests.support.cases import slow
from tests.support.hospital.consent_steps import agree
from tests.support.hospital.federations import (
    list_events,
    make_private,
)
from tests.support.hospital.label_tables import write_table
from tests.support.hospital.ledgers import make_cohort, make_site, open_ledger, release
from tests.support.hospital.nodes import (
    p2pftl,
    read_error,
)
from tests.support.hospital.pacs_studies import (
    ANSWERS,
    PATIENT,
    encode,
    list_files,
    make_series,
    open_bench,
)
from tests.support.hospital.table_sites import (
    command,
    federate_and_seal,
    run_nodes,
)
from tests.support.hospital.withdrawal import withdraw
from tests.support.project.markdown import commands


@pytest.fixture
def site(tmp_path: Path) -> Site:
    return make_site(tmp_path / "site")


def back_up(home: Path, kind: str = "backup") -> None:
    if kind == "backup":
        command(home, "site", "backup", "backup")
    else:
        shutil.copytree(home / "site", home / "backup")


def restore(home: Path, *, is_new_machine: bool = False) -> None:
    if is_new_machine:
        shutil.rmtree(make_ledger_backup_folder(open_site(home / "site")))
    shutil.rmtree(home / "site")
    (home / "backup").rename(home / "site")


@pytest.mark.parametrize("kind", ["backup", "copy"])
@pytest.mark.parametrize("is_new_machine", [False, True])
@pytest.mark.parametrize("has_ledger", [False, True])
def test_restored_site_releases_nothing_until_confirmed(
    site: Site, tmp_path: Path, kind: str, is_new_machine: bool, has_ledger: bool
) -> None:
    if has_ledger:
        release(site, "early", make_cohort([9]))
    back_up(tmp_path, kind)
    assert not detect_restore(site)
    restore(tmp_path, is_new_machine=is_new_machine)
    cohort = make_cohort(range(4))
    ledger = open_ledger(site, "one")
    assert read_error(p2pftl(tmp_path, "site", "confirm-restore")).startswith(codes.NO_CONSENT)
    assert not ledger.mask_unreleased_images(cohort).any()
    assert not ledger.charge_privacy_budget(cohort, np.zeros(4, np.bool_), b"only noise")
    command(tmp_path, "site", "withdraw", "patient 1", "--in-advance")
    command(tmp_path, "site", "confirm-restore", "--yes")
    assert release(site, "one", cohort) == 3


def test_lost_copy_holds_releases_but_command_of_another_user_does_not(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    release(site, "one", make_cohort([0]))
    with monkeypatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", str(tmp_path / "other"))
        assert not detect_restore(site)
    shutil.rmtree(get_xdg_state_home())
    assert detect_restore(site)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["backup", slow("copy")])
def test_restore_deletes_withdrawn_and_recalled_images_again(
    site: Site, tmp_path: Path, kind: str
) -> None:
    other = make_series("B", study=1)
    with open_bench(site.folder, key=site.secret, answers=ANSWERS) as bench:
        bench.receive([*make_series(), *other, *make_series("Emergency", study=2)])
        bench.work()
        back_up(tmp_path, kind)
        bench.receive(make_series("Emergency", study=2, PatientID=PATIENT))  # a correction
        bench.work()
    command(tmp_path, "site", "withdraw", PATIENT)
    with closing(site.open_store()) as store, store.transaction():
        delete_rejected_objects(store, {store.pseudonymize_uid(other[0].SOPInstanceUID)})
    left = list_files(store.studies)
    restore(tmp_path)
    assert (len(left), len(list_files(store.studies))) == (5, 18)
    site.open_store().close()
    assert list_files(store.studies) == left
    assert not any(PATIENT.encode() in file.read_bytes() for file in list_files(site.folder))


def test_withdrawal_that_only_the_index_knows_is_copied_to_ledger(site: Site) -> None:
    with open_bench(site.folder, key=site.secret) as bench:  # it writes only the index
        withdraw(bench.store)
    site.open_store().close()
    shutil.rmtree(site.folder / "pacs")
    with closing(site.open_store()) as store:
        assert store.is_withdrawn(store.pseudonymize_patient(PATIENT), "")


@pytest.mark.parametrize("name", ["consents/one.declined", "consents/one.members", "split.json"])
def test_site_with_decision_file_of_version_0_4_0_is_refused(site: Site, name: str) -> None:
    (site.folder / "consents").mkdir()
    (site.folder / name).write_text("{}")
    with pytest.raises(CheckpointError, match=codes.INCOMPATIBLE_VERSION):
        read_decisions(site, "declined")
    with pytest.raises(CheckpointError, match=codes.INCOMPATIBLE_VERSION):
        release(site, "one", make_cohort([0]))
    assert (site.folder / name).exists()


def test_site_without_stamp_of_original_holds_releases(site: Site) -> None:
    assert not detect_restore(site)
    site.secret_file.with_name("original").unlink()
    assert detect_restore(site)


def test_backup_of_running_intake_holds_no_identity(site: Site, tmp_path: Path) -> None:
    details = {
        "PatientName": "Canary^Carla",
        "AccessionNumber": "ACC0815",
        "PatientBirthDate": "19470311",
    }
    images = make_series(PATIENT, 0, 0, **details)
    uids = [images[0].get(f"{level}InstanceUID") for level in ("Study", "Series", "SOP")]
    secrets = {text.encode() for text in (PATIENT, *details.values(), *uids)}
    labels = site.folder / "labels.csv"

    def find_secrets(folder: Path) -> set[bytes]:
        content = b"".join(bytes(file) + file.read_bytes() for file in list_files(folder))
        return {secret for secret in secrets if secret in content}

    with open_bench(site.folder, key=site.secret, answers=ANSWERS, labels=labels) as bench:
        bench.receive(images[:4])
        assert write_table(bench, labels, f"PatientID,label\n{PATIENT},healthy\n")
        bench.work()
        bench.receive(images[4:])
        (bench.store.outgoing / "1.2.dcm").write_bytes(encode(images[0]))
        back_up(tmp_path)
    assert find_secrets(site.folder) == secrets
    assert find_secrets(tmp_path / "backup") == set()
    assert (tmp_path / "backup").stat().st_mode & 0o077 == 0


@pytest.mark.slow
def test_backups_during_intake_have_exactly_the_images_of_their_index(
    site: Site, tmp_path: Path
) -> None:
    def receive_studies() -> None:
        for study in range(4):
            bench.receive(make_series(f"P{study}", study))
            bench.work()
        withdraw(bench.store, "P1")

    copies: list[Path] = []
    with open_bench(site.folder, key=site.secret) as bench, ThreadPoolExecutor(1) as pool:
        intake = pool.submit(receive_studies)
        for number in range(8):
            copies.append(tmp_path / str(number))
            write_backup(site, copies[-1])
        intake.result()
    for copy in copies:
        with open_bench(copy, key=site.secret) as restored:
            indexed = {key for (key,) in restored.store.query("SELECT key FROM instances")}
            assert {file.stem for file in list_files(restored.store.studies)} == indexed


def test_backup_lacks_an_image_whose_patient_is_withdrawn_while_it_is_copied(
    site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy_content = shutil.copyfile
    withdrawn_during = []

    def copy_and_withdraw(source: Path, target: Path, **options: bool) -> None:
        copy_content(source, target, **options)
        if source.suffix == ".dcm":
            withdraw(bench.store, "P1")
            withdrawn_during.append(source)

    with open_bench(site.folder, key=site.secret) as bench:
        bench.receive(make_series("P1", 1))
        bench.work()
        monkeypatch.setattr(shutil, "copyfile", copy_and_withdraw)
        write_backup(site, tmp_path / "copy")
    assert len(withdrawn_during) == 1
    assert not [*(tmp_path / "copy").rglob("*.dcm")]


@pytest.mark.parametrize(
    ("target", "code"), [("site", codes.OUTPUT_EXISTS), ("site/new", codes.INVALID_OPTIONS)]
)
def test_backup_refuses_existing_or_inner_folder(site: Site, target: str, code: str) -> None:
    assert read_error(p2pftl(site.folder.parent, "site", "backup", target)).startswith(code)


@pytest.mark.slow
@pytest.mark.parametrize("is_new_machine", [False, slow(True)])
def test_restore_brings_back_no_removed_member_or_declined_experiment(
    tmp_path: Path, is_new_machine: bool
) -> None:
    _, south, _ = federate_and_seal(tmp_path, 3)
    back_up(south)
    command(tmp_path / "north", "federate", "--update=../lung.federation", "--remove=west")
    agree(tmp_path)
    command(south, "site", "decline", "--yes")
    restore(south, is_new_machine=is_new_machine)
    if is_new_machine:
        command(south, "site", "decline", "--yes")
        command(south, "site", "confirm-restore", "--yes", "--federation=../lung.federation")
    (consent,) = list_consents(open_site(south / "site"))
    assert consent.decisions.is_declined
    assert [*consent.load_members().cards] == ["north", "south"]
    assert len(consent.read_consent().cards) == 2


@pytest.mark.slow
@pytest.mark.parametrize("is_new_machine", [False, slow(True)])
def test_restore_draws_no_second_noise_and_charges_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_new_machine: bool
) -> None:
    (north,) = federate_and_seal(tmp_path, 1, **make_private(tmp_path))
    back_up(north)
    run_nodes(north)
    site = open_site(north / "site")
    spent = describe_budget(site)
    command(north, "site", "backup", "later")
    assert not any(b"ID-ill" in file.read_bytes() for file in list_files(north / "later"))
    statuses = next(site.folder.glob("lung-*/statuses.json"))
    known_to_members = statuses.read_bytes()
    restore(north, is_new_machine=is_new_machine)
    monkeypatch.delattr("p2pftl.gossip_lda.private.exchange.compute_batch")
    run = "run", "../lung.federation", "--executor=local"
    assert read_error(p2pftl(north, *run)).startswith(codes.SITE_RESTORED)
    command(north, "site", "confirm-restore", "--yes")
    if is_new_machine:  # the operator has overlooked the release
        statuses.write_bytes(known_to_members)
        assert codes.SITE_RESTORED in p2pftl(north, *run).output
        for _ in range(2):
            command(north, "site", "confirm-restore", "--yes", "--released=lung")
    run_nodes(north)
    assert list_events(tmp_path, events.TwinDone)
    assert describe_budget(site) == spent


def test_later_version_of_same_format_draws_no_second_noise_and_charges_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (north,) = federate_and_seal(tmp_path, 1, **make_private(tmp_path))
    run_nodes(north)
    site = open_site(north / "site")
    spent = describe_budget(site)
    assert "patients spent up to" in spent
    for name, module in [*sys.modules.items()]:
        if name.partition(".")[0] == "p2pftl" and "__version__" in vars(module):
            monkeypatch.setattr(module, "__version__", "99.1.0")
    monkeypatch.delattr("p2pftl.gossip_lda.private.exchange.compute_batch")
    run_nodes(north)
    assert describe_budget(site) == spent


@pytest.mark.slow
def test_backup_guide_enters_withdrawal_decline_and_release(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (north,) = federate_and_seal(tmp_path, 1, **make_private(tmp_path))
    shutil.copy(tmp_path / "lung.federation", north)
    monkeypatch.setattr("p2pftl.cli.hospital.prompts.has_terminal", lambda: True)
    for line in commands("docs/how-to/backup.md"):
        typed = "ID-ill-3" if "withdraw" in line else "yes"
        result = p2pftl(north, *line.split()[1:], typed=typed)
        assert result.exit_code == 0, result.output
        if "site backup" in line:
            (tmp_path / "backups/monday").rename(north / "backup")
            restore(north, is_new_machine=True)
    experiment = find_experiment(open_site(north / "site"), None)
    assert experiment.is_declined
    assert "23 patients spent up to 3" in describe_budget(experiment.site)


@pytest.mark.slow
def test_seal_does_not_confirm_copy_of_new_site(tmp_path: Path) -> None:
    """The original may have released the same patients, and the ledger's copy is lost."""
    (north,) = federate_and_seal(tmp_path, 1, **make_private(tmp_path))
    back_up(north, "copy")
    (seal,) = (north / "backup").rglob("*.seal")
    seal.unlink()  # as if the copy was made before the first seal
    restore(north, is_new_machine=True)
    command(north, "site", "seal", "--yes")
    run = p2pftl(north, "run", "../lung.federation", "--executor=local")
    assert read_error(run).startswith(codes.SITE_RESTORED)
