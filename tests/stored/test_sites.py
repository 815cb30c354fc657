"""A site that a released version ran keeps its studies, models, withdrawals and spent epsilon."""

import json
import re
from contextlib import closing
from pathlib import Path

import pytest

from p2pftl.hospital.consortium.experiments import select_experiment
from p2pftl.hospital.ledger.ledger_file import read_decisions
from p2pftl.hospital.membership.site import open_site
from p2pftl.hospital.privacy.budget import describe_budget
from p2pftl.learning.networks.model_file import read_model_file
from tests.support.stored import RELEASES, call, read_fingerprint, unpack_release

pytest.importorskip("pynetdicom", reason="the extra hospital is not installed")


@pytest.fixture(params=RELEASES)
def release(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(autouse=True)
def state_of_the_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def unpack_site(release: str, tmp_path: Path, name: str, folder: str = "site") -> Path:
    """Return the home of a site, or of its restored backup. To unpack it counts as a move."""
    home = unpack_release(release, tmp_path, name, "state")
    if folder != "site":
        (home / "site").rename(home / "lost")
        (home / folder).rename(home / "site")
    call(home, "site confirm-restore --yes")
    return home


def join_new_federation(home: Path) -> str:
    fingerprint = read_fingerprint(call(home, "federate lung.yaml north.card --out new.federation"))
    return call(home, f"site check new.federation --accept {fingerprint}")


def list_models(printed: str) -> list[tuple[str, str]]:
    return re.findall(r"ct-01 +(\w{16}) .*?accuracy +([\d.]+)", printed)


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("folder", ["site", "backup"])
def test_private_site_keeps_spent_epsilon_and_withdrawal(
    release: str, folder: str, tmp_path: Path
) -> None:
    home = unpack_site(release, tmp_path, "private", folder)
    assert re.search(r"\d\d patients spent up to 3 at", call(home, "site status"))
    assert read_decisions(open_site(home / "site"), "withdrawn mark")
    (public,) = home.glob("site/*/models/public/consortium.safetensors")
    assert read_model_file(public)[0]["classes"] == ["healthy", "ill"]


@pytest.mark.slow
def test_private_site_adds_a_new_federation_to_what_it_has_spent(
    release: str, tmp_path: Path
) -> None:
    home = unpack_site(release, tmp_path, "private")
    assert "of 59 patients" in join_new_federation(home)
    call(home, "site seal --yes")
    call(home, "run new.federation --executor local --quiet")
    budget = describe_budget(open_site(home / "site"))
    (spent,) = re.findall(r"spent up to ([\d.]+)", budget)
    assert 4 < float(spent) <= 6  # two Gaussian releases compose to less than their sum


@pytest.mark.slow
def test_sealed_table_whose_patients_may_be_guesses_is_refused_but_allows_a_withdrawal(
    tmp_path: Path,
) -> None:
    home = unpack_site("0.7.0", tmp_path, "private")
    record = {"path": ".", "options": {"source": "images"}, "imported": [], "ignored": []}
    (home / "ct/manifest.csv.import.json").write_text(json.dumps(record))
    assert "E337" in call(home, "site check lung.federation", 2)
    assert "left out 1 image" in call(home, "site withdraw ID-8")


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("folder", ["site", "backup"])
def test_receiving_site_keeps_studies_models_and_withdrawal(
    release: str, folder: str, tmp_path: Path
) -> None:
    home = unpack_site(release, tmp_path, "receiving", folder)
    printed = call(home, "site models")
    assert list_models(printed) == list_models((home / "models.txt").read_text()) != []
    assert "answers, pinned" in printed
    with closing(select_experiment(open_site(home / "site")).open_store()) as store:
        assert len(store.query("SELECT 1 FROM labelled WHERE label IS NOT NULL")) == 23
        assert len([*store.studies.rglob("*.dcm")]) == 23
        assert store.is_withdrawn(store.pseudonymize_patient("SYN-CT01-00000"), "", "")
        for file in store.models.rglob("model.safetensors"):
            assert read_model_file(file)[0]["classes"] == ["native", "contrast"]


@pytest.mark.slow
def test_receiving_site_brings_its_cohort_and_models_into_a_new_federation(
    release: str, tmp_path: Path
) -> None:
    home = unpack_site(release, tmp_path, "receiving")
    (earlier,) = (mark.name for mark in home.glob("site/lung-*"))
    join_new_federation(home)
    assert "ct-01 has 23 labelled patients" in call(home, f"site reuse {earlier}")
    printed = call(home, f"site models --experiment {earlier}")
    assert list_models(printed) == list_models((home / "models.txt").read_text())
