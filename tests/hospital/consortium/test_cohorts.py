"""The operator's commands give each experiment its own data."""

import shutil
from pathlib import Path

import pytest
from typer.testing import Result

from p2pftl.core import codes
from tests.support.cases import slow
from tests.support.hospital.archives import FakeArchive, serve_web
from tests.support.hospital.nodes import (
    federate,
    find_free_port,
    p2pftl,
    read_error,
    read_fingerprint,
)
from tests.support.hospital.pacs_studies import make_series
from tests.support.hospital.proposals import CODE, propose
from tests.support.hospital.single_site import ALONE, edit, init, join, run


def run_site_command(folder: Path, *words: str) -> Result:
    return p2pftl(folder, "site", *words, "--site=north/site")


@pytest.mark.parametrize("remedy", ["reuse", slow("other folder")])
def test_new_experiment_needs_permission_to_reuse_data_folder_of_earlier_one(
    tmp_path: Path, remedy: str
) -> None:
    init(tmp_path, "--allow-non-private")
    run(tmp_path)
    approve = "approve", "--accept", propose(tmp_path, topology=ALONE)
    error = read_error(run_site_command(tmp_path, *approve))
    assert error.startswith(codes.INVALID_SITE)
    if remedy == "other folder":
        heads = shutil.copytree(tmp_path / "north/ct", tmp_path / "heads")
        edit(tmp_path, twins={"ct-01": {"path": str(heads)}})
    else:
        advised = error.rpartition("p2pftl site ")[2].rstrip(").").split()
        assert run_site_command(tmp_path, *advised).exit_code == 0
    assert run_site_command(tmp_path, *approve).exit_code == 0
    assert run_site_command(tmp_path, "check", "lung.federation").exit_code == 0


@pytest.mark.slow
def test_new_federation_cannot_start_on_data_folder_of_unrelated_experiment(tmp_path: Path) -> None:
    init(tmp_path, "--allow-non-private")
    run(tmp_path)
    head = read_fingerprint(federate(tmp_path, sites="north", topology=ALONE, name="head"))
    options = "--site=north/site", "--executor=local", "--accept", head
    result = p2pftl(tmp_path, "run", "head.federation", *options)
    assert read_error(result).startswith(codes.INVALID_SITE)


def test_pacs_download_for_unapproved_experiment_is_isolated_and_runs_no_custom_code(
    tmp_path: Path,
) -> None:
    init(tmp_path, "--allow-non-private")
    data = {"use": "dicom", "classes": ["a", "b"], "size": 16}
    archive = FakeArchive(None)
    for study, part in enumerate(("CHEST", "HEAD", "HEAD")):
        elements = {"AccessionNumber": str(study), "BodyPartExamined": part}
        archive.series.append(make_series(f"P{study + 1}", study, **elements))
    (tmp_path / "cohort.csv").write_text("AccessionNumber,label\n0,a\n1,b\n2,a\n")
    pull = "pull", "cohort.csv", "--rate=1e6"
    mark = tmp_path / "imported"
    with serve_web(archive) as url:
        listen = f"127.0.0.1:{find_free_port()}"
        pacs = {"callers": ["PACS"], "listen": listen, "archive": {"at": url}}
        edit(tmp_path, twins={"ct-01": {"scanner": {"station": "SYNTH"}}}, pacs=pacs)
        assert join(tmp_path, data=data | {"series": {"body_part": "CHEST"}}).exit_code == 0
        (tmp_path / "pulled_rule.py").write_text(CODE.format(mark=str(mark)))
        heads = data | {"series": {"body_part": "HEAD"}}
        propose(
            tmp_path,
            topology=ALONE,
            data=heads,
            aggregator={"use": "pulled_rule:Rule", "attackers": 0},
        )
        mark.unlink()
        assert read_error(run_site_command(tmp_path, *pull)).startswith(codes.INVALID_OPTIONS)
        assert "2 labelled" in run_site_command(tmp_path, *pull, "--experiment=next").output
        assert "1 labelled" in run_site_command(tmp_path, *pull, "--experiment=lung").output
    assert not mark.exists()
    # A corrected proposal starts empty, and can take the cohort of the one that it replaces.
    fingerprint = propose(tmp_path, topology=ALONE, data=heads, name="corrected")
    assert "0 labelled" in run_site_command(tmp_path, "approve", "--accept", fingerprint).output
    assert "2 labelled" in run_site_command(tmp_path, "reuse", "next").output
