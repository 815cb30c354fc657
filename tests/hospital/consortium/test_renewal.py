"""Test that key renewal and migration preserve privacy budget, data split and pseudonyms."""

import shutil
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from p2pftl.core import codes
from p2pftl.hospital.membership.consent import list_consents
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.privacy.budget import describe_budget
from tests.support.cases import slow
from tests.support.hospital.consent_steps import agree, make
from tests.support.hospital.copies import read_split
from tests.support.hospital.nodes import p2pftl, read_error, read_fingerprint
from tests.support.hospital.renewal import renew, replace_card
from tests.support.hospital.single_site import PRIVATE, edit, init, join, run


def test_key_renewal_and_migration_preserve_spent_privacy_budget_and_data_split(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    init(tmp_path, named=True, count=20)
    folder = tmp_path / "north/site"
    unspent = shutil.copytree(folder, tmp_path / "backup")
    run(tmp_path, **PRIVATE)
    split, spent = read_split(folder), describe_budget(open_site(folder))

    def check_that_nothing_is_forgotten() -> None:
        assert read_error(join(tmp_path, **PRIVATE)).startswith(codes.SITE_LIMIT)  # 6 + 6 > 8
        assert read_split(folder) == split
        assert describe_budget(open_site(folder)) == spent

    renew(tmp_path, "north")
    check_that_nothing_is_forgotten()
    shutil.rmtree(folder)  # a backup without split and ledger, under keys that nobody has seen
    shutil.copytree(unspent, folder)
    assert p2pftl(folder.parent, "site", "confirm-restore", "--yes").exit_code == 0
    renew(tmp_path, "north")
    check_that_nothing_is_forgotten()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "new-machine"))
    data = (tmp_path / "north/ct").rename(tmp_path / "moved")
    twins = {"ct-01": {"manifest": str(data / "manifest.csv")}}
    edit(tmp_path, url="https://127.0.0.1:1", twins=twins)
    renew(tmp_path, "north")
    check_that_nothing_is_forgotten()


@pytest.mark.slow
def test_key_renewal_replaces_all_public_keys_and_preserves_pseudonyms(sites_folder: Path) -> None:
    def look() -> tuple[set[bytes], str]:
        site = open_site(sites_folder / "south/site")
        card, seat = site.make_card(), site.make_card().seats["ct-02"]
        with closing(site.open_store()) as store:
            pseudonym = store.pseudonymize_uid("1.2.3")
        return {card.certificate, card.key, seat.signing, seat.exchange}, pseudonym

    keys, pseudonym = look()
    (sites_folder / "south/site/keys/site/tls.pem").unlink()
    (sites_folder / "south/site/keys/ct-02.key").write_text("damaged")
    for _ in range(11):  # the tenth key is newer than the ninth
        renew(sites_folder, "south")
        new, same = look()
        assert (new & keys, same) == (set(), pseudonym)
        keys |= new


def test_key_renewal_fails_without_site_secret_or_while_node_runs(sites_folder: Path) -> None:
    site = open_site(sites_folder / "south/site")
    card = site.make_card()
    with site.lock_keys():
        assert read_error(p2pftl(sites_folder / "south", "site", "renew")).startswith(
            codes.FOLDER_LOCKED
        )
    site.secret_file.unlink()
    assert read_error(p2pftl(sites_folder / "south", "site", "renew")).startswith(
        codes.INVALID_KEY_FILE
    )
    assert site.make_card() == card


@pytest.mark.slow
@pytest.mark.parametrize("change", ["keys", slow("address")])
def test_confirming_new_relay_keys_or_address_requires_federation_file(
    sites_folder: Path, change: str
) -> None:
    make(sites_folder)
    assert agree(sites_folder).exit_code == agree(sites_folder, "north").exit_code == 0
    if change == "keys":
        card = renew(sites_folder, "north")
    else:
        file = sites_folder / "north/site/site.yaml"
        file.write_text(yaml.safe_dump(yaml.safe_load(file.read_text()) | {"url": "https://new"}))
        card = read_fingerprint(
            p2pftl(sites_folder / "north", "site", "renew", "--keep-keys"), "card"
        )
    assert "--federation" in replace_card(sites_folder, "north")
    confirm = "site", "confirm", "north", "--site=south/site", "--accept", card
    error = read_error(p2pftl(sites_folder, *confirm))
    assert error.startswith(codes.NO_CONSENT)
    assert "--federation" in error
    assert p2pftl(sites_folder, *confirm, "--federation=lung.federation").exit_code == 0
    assert agree(sites_folder, "north").exit_code == 0
    for site in ("north", "south"):
        members = list_consents(open_site(sites_folder / site / "site"))[-1].load_members()
        assert members.cards["north"].fingerprint == card
