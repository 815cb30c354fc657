"""Withdrawals and declines are checked at the moment of release."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from p2pftl.core import events
from p2pftl.data.cohort import Shard
from p2pftl.data.sources.dicom import Dicom
from p2pftl.data.sources.labelled_volumes import LabelledVolumes
from p2pftl.hospital.holdout import list_site_samples
from p2pftl.hospital.ledger.exclusions import drop_excluded_samples, record_withdrawn_samples
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.decisions import DecisionStore, DeclinedExperiment
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.node.host import DataWithdrawn, Host
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.twin import io
from tests.support.cases import slow
from tests.support.hospital.federations import (
    LDA,
    list_events,
    make_private,
)
from tests.support.hospital.ledgers import make_cohort, make_site, open_ledger, release
from tests.support.hospital.nodes import (
    p2pftl,
)
from tests.support.hospital.pacs_studies import (
    encode,
    list_files,
    make_series,
)
from tests.support.hospital.single_site import PRIVATE
from tests.support.hospital.table_sites import (
    command,
    federate_and_seal,
    run_nodes,
)


@pytest.mark.parametrize("decision", ["withdrawal", "decline"])
def test_decision_between_computing_and_booking_stops_the_batch(
    tmp_path: Path, decision: str
) -> None:
    site = make_site(tmp_path / "site")
    ledger = open_ledger(site, "one")
    cohort = make_cohort(range(4))
    rows = ledger.mask_unreleased_images(cohort)
    if decision == "withdrawal":
        command(tmp_path, "site", "withdraw", "patient 2", "--in-advance")
    else:
        declined = DeclinedExperiment(fingerprint=bytes(32), cards=())
        DecisionStore(site.folder, "one").record_decline(declined)
    assert not ledger.charge_privacy_budget(cohort, rows, b"sent")
    assert ledger.read_state() == b""
    assert release(site, "one", cohort, twin="b") == {"withdrawal": 3, "decline": 0}[decision]


def test_withdrawn_patient_stays_out_under_new_id_or_with_new_images(tmp_path: Path) -> None:
    site = make_site(tmp_path / "site")
    record_withdrawn_samples(site, "patient 2", make_cohort([2]).identities)
    assert release(site, "one", make_cohort(range(4), name="renamed"), epsilon=1) == 3
    assert release(site, "two", make_cohort(range(4), scan="later"), epsilon=1) == 3


@pytest.mark.slow
@pytest.mark.parametrize(
    "method", [slow("gossip"), slow("statistics"), "dp-sgd", slow("private statistics")]
)
def test_patient_who_withdraws_during_training_is_in_no_message(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    methods: dict[str, dict[str, Any]] = {
        "gossip": {},
        "statistics": LDA,
        "dp-sgd": PRIVATE,
        "private statistics": make_private(tmp_path),
    }
    north, south = federate_and_seal(tmp_path, 2, **methods[method])
    files = list_files(north / "ct")
    train = Host.train
    sizes: list[int] = []

    def train_and_withdraw(host: Any) -> None:
        train(host)
        if host.name == "ct-01":
            if not sizes:
                command(north, "site", "withdraw", "ID-ill-3")
            sizes.append(host.peer.description["train"])

    train_and_withdraw.__name__ = train.__name__
    monkeypatch.setattr(Host, "train", train_and_withdraw)
    run_nodes(north, south)
    assert (sizes[0], set(sizes[1:])) == (24, {23})
    assert list_files(north / "ct") == files
    if method == "private statistics":
        assert "23 patients spent" in describe_budget(open_site(north / "site"))
    else:
        (restart,) = list_events(tmp_path, events.Revived)
        sent = [one for one in list_events(tmp_path, events.MessageSent) if one.twin == "ct-01"]
        # A twin may ask for its partner's record while it trains.
        assert all(one.bytes < 1000 for one in sent if one.t < restart.t)
        assert any(one.bytes > 1000 for one in sent)
    checked = p2pftl(north, "site", "check", "../lung.federation").output
    assert "23 training" in checked


@pytest.mark.slow
def test_site_that_declines_during_training_sends_no_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    homes = federate_and_seal(tmp_path, 2)
    original = Host.train

    def train(host: Host) -> None:
        original(host)
        for home in homes:
            declined = DeclinedExperiment(fingerprint=bytes(32), cards=())
            list_consents(open_site(home / "site"))[0].decisions.record_decline(declined)

    monkeypatch.setattr(Host, "train", train)
    monkeypatch.setattr("p2pftl.hospital.site_run.SAVE_SECONDS", 5.0)  # until a node stops itself
    run_nodes(*homes)
    assert list_events(tmp_path, events.TrainingStarted)
    assert list_events(tmp_path, events.MessageSent) == []


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("reader", ["dicom", "labelled_volumes"])
def test_withdrawal_from_dicom_folder_matches_exactly_the_patient_id(
    tmp_path: Path, reader: str
) -> None:
    site = make_site(tmp_path / "site")
    rows = ["file,label"]
    for study, patient in enumerate(["5", "15", "115"]):
        (tmp_path / "ct" / patient).mkdir(parents=True)
        rows.append(f"{patient},{'ab'[study % 2]}")
        for number, image in enumerate(make_series(patient, study)):
            (tmp_path / f"ct/{patient}/{number}.dcm").write_bytes(encode(image))
    (tmp_path / "ct/table.csv").write_text("\n".join(rows))
    kind: Any = {"dicom": Dicom, "labelled_volumes": LabelledVolumes}[reader]
    source = kind(
        path=str(tmp_path / "ct"), manifest=str(tmp_path / "ct/table.csv"), classes=("a", "b")
    )
    catalogue = list_site_samples(source, 0)
    command(tmp_path, "site", "withdraw", "15", "--in-advance")
    _, shard = drop_excluded_samples(site, catalogue, Shard(catalogue.samples, (), ()))
    assert {Path(one.file).relative_to(tmp_path).parts[1] for one in shard.train} == {"5", "115"}


@pytest.mark.slow
def test_faults_after_seal_block_only_the_next_seal(tmp_path: Path) -> None:
    (north,) = federate_and_seal(tmp_path, 1, **make_private(tmp_path))
    shutil.copy(north / "ct/ill/0.png", north / "ct/ill/copy.png")
    (north / "ct/ill/broken.png").write_bytes(b"broken")
    with (north / "ct/manifest.csv").open("a") as table:
        table.write("ill/copy.png,ill,second,train\nill/broken.png,ill,late,train\n")
    assert p2pftl(north, "site", "seal", "--yes").exit_code == 2
    command(north, "site", "withdraw", "ID-ill-3")
    assert "23 training" in p2pftl(north, "site", "check", "../lung.federation").output
    command(north, "site", "confirm-restore", "--yes", "--released=lung")
    assert "23 patients spent" in describe_budget(open_site(north / "site"))


@pytest.mark.slow
def test_finished_twin_serves_no_record_after_withdrawal_and_outbox_is_emptied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    north, south = federate_and_seal(tmp_path, 2, **LDA)
    original = Host.train
    hosts: dict[str, Any] = {}

    def train(host: Host) -> None:
        hosts[host.name] = host
        original(host)

    monkeypatch.setattr(Host, "train", train)
    run_nodes(north, south)
    waiting = next(north.glob("site/lung-*/outbox")) / "ct-02~ct-01~1~1"
    waiting.touch()
    command(north, "site", "withdraw", "ID-ill-3")
    assert not waiting.exists()

    # South starts again, and asks for north's record.
    asker = hosts["ct-02"].peer
    asker.restore(bytes(asker.snapshot()), 2)
    wanted = asker.exchange.store.pack_inventory()
    asker.send_message(1e3, "ct-01", "request", wanted)
    (request,) = [one for one in asker.handle(1e3, io.MembersChanged()) if isinstance(one, io.Send)]
    with pytest.raises(DataWithdrawn):
        hosts["ct-01"].handle(1e3, io.Received("ct-02", request.message, 1e3), {"ct-02"}, set())

    waiting.touch()
    command(north, "site", "decline", "--yes")
    assert not waiting.exists()
