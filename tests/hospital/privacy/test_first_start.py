"""`run` checks a site and offers the seal, and takes no consent for granted."""

import shutil
from pathlib import Path

import pytest

from p2pftl.cli.hospital import node, prompts
from p2pftl.experiments.runner.finalize import RunOutcome
from p2pftl.hospital import site_run
from p2pftl.hospital.admission import AdmittedSite
from p2pftl.hospital.ledger.restore_hold import mark_as_original
from p2pftl.hospital.membership.site import open_site
from tests.support.hospital.federations import make_private
from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    p2pftl,
    read_fingerprint,
    write_pictures,
)
from tests.support.hospital.single_site import ALONE


@pytest.fixture(scope="module")
def invited(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """A folder with a site and a private federation, and the fingerprint."""
    folder = tmp_path_factory.mktemp("invited")
    write_pictures(folder / "public", 0, learnable=True, count=100)
    write_pictures(data := folder / "north/ct", 1, learnable=True, count=10)
    files = [file.relative_to(data) for file in data.glob("*/*.png")]
    lines = [f"{file},{file.parent},patient{k}\n" for k, file in enumerate(files)]
    (data / "manifest.csv").write_text("file,label,patient\n" + "".join(lines))
    url = f"--url=https://127.0.0.1:{find_free_port()}"
    p2pftl(folder / "north", "site", "init", "north", url, "--twin=ct-01=ct")
    made = federate(folder, sites="north", topology=ALONE, **make_private(folder))
    return folder, read_fingerprint(made)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("setting", "typed", "seals_at_start"),
    [
        ("terminal", "{}\nyes\n", [True]),
        ("terminal", "{}\n\n", [False]),
        ("terminal", "yes\nyes\n", []),
        ("script", "yes\n", [False]),
        ("next experiment", "{}\nyes\n", [False]),
    ],
)
def test_run_seals_only_after_fingerprint_and_typed_yes(
    invited: tuple[Path, str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    setting: str,
    typed: str,
    seals_at_start: list[bool],
) -> None:
    folder, fingerprint = invited
    mark_as_original(open_site(shutil.copytree(folder / "north/site", tmp_path / "site")))
    starts = []

    def start(admission: AdmittedSite, *_: object, **__: object) -> RunOutcome:
        starts.append(admission.consent.decisions.read_cohort_seal() is not None)
        return RunOutcome(admission.folder)

    monkeypatch.setattr(site_run, "run_site", start)
    monkeypatch.setattr(prompts, "has_terminal", lambda: setting != "script")
    if setting == "next experiment":
        monkeypatch.setenv(node.RESTARTED, "1")
    options = ["--accept", fingerprint] if setting == "script" else []
    result = p2pftl(
        tmp_path, "run", folder / "lung.federation", *options, typed=typed.format(fingerprint)
    )
    assert starts == seals_at_start, result.output
    assert ("of 20 patients" in result.output) == bool(starts)
    assert ("p2pftl site seal" in result.output) == (starts == [False])
