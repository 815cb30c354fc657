"""Tables and COCO files that released versions have imported keep their cases and decisions."""

import json
import shutil
from collections import Counter
from pathlib import Path

import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.cohort import Catalogue
from p2pftl.scenario.load import load_scenario
from p2pftl.scenario.parsing.yaml_edits import set_key
from tests.support.data.imports import read_rows, write_rows
from tests.support.stored import RELEASES, call, read_fingerprint, read_tree, unpack_release

GUESSING = "0.6.0"


def list_samples(folder: Path, name: str) -> Catalogue:
    return load_scenario(folder / f"{name}.yaml").data.source.list_samples({}, 0)


def count_group_sizes(catalogue: Catalogue) -> dict[int, int]:
    return Counter(Counter(sample.patient for sample in catalogue.samples).values())


def open_table(release: str, tmp_path: Path, name: str) -> Path:
    """Unpack the tables. Each lacks its first case, which the user has deleted."""
    folder = unpack_release(release, tmp_path, "tables")
    if release == GUESSING:
        with pytest.raises(DataError, match=r"E337 .*p2pftl import"):
            list_samples(folder, name)
        assert "kept your exclusion of 1 case" in call(folder, f"import {name}.yaml")
    return folder


@pytest.fixture
def imported_again(tmp_path: Path) -> Path:
    """The tables of 0.6.0 after an import by 0.7.0, which replaces only their records."""
    folder = unpack_release(GUESSING, tmp_path / "old", "tables")
    for record in unpack_release("0.7.0", tmp_path / "new", "tables").glob("*.import.json"):
        shutil.copy(record, folder)
    return folder


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("name", ["named", "copies", "boxes"])
@pytest.mark.parametrize("release", RELEASES)
def test_guessed_groups_stay_together_and_are_no_patients(
    release: str, name: str, tmp_path: Path
) -> None:
    catalogue = list_samples(open_table(release, tmp_path, name), name)
    assert catalogue.group != "patient"
    assert count_group_sizes(catalogue) == {2: 29, 1: 1}


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("release", RELEASES)
def test_table_of_masks_keeps_its_stated_patients(release: str, tmp_path: Path) -> None:
    folder = open_table(release, tmp_path, "masks")
    catalogue = list_samples(folder, "masks")
    assert (catalogue.group, count_group_sizes(catalogue)) == ("patient", {1: 29})
    assert all(
        row["mask"] == row["file"].replace("images", "masks")
        for row in read_rows(folder / "masks.csv")
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("release", RELEASES)
def test_coco_file_keeps_its_boxes(release: str, tmp_path: Path) -> None:
    coco = json.loads((open_table(release, tmp_path, "boxes") / "boxes.coco.json").read_text())
    assert {(*box["bbox"],) for box in coco["annotations"]} == {(12, 8, 8, 16)}
    assert len(coco["annotations"]) == len(coco["images"])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("option", ["", "--keep", "--replace"])
def test_deleted_row_returns_as_excluded_and_originals_are_kept(
    option: str, tmp_path: Path
) -> None:
    folder = unpack_release(GUESSING, tmp_path, "tables")
    before = read_tree(folder)
    for _ in range(2):
        call(folder, f"import named.yaml {option}")
    rows = read_rows(folder / "named.csv")
    assert [row["file"] for row in rows if row["exclude"]] == ["a/pat0_0.png"]
    assert not any(row["patient"] for row in rows)
    for name in ("named.csv", "named.csv.import.json"):
        assert (folder / f"{name}.format-0").read_bytes() == before[name]


def test_patients_that_the_user_has_corrected_are_asked_about(tmp_path: Path) -> None:
    folder = unpack_release(GUESSING, tmp_path, "tables")
    first, *rest = read_rows(folder / "named.csv")
    write_rows(folder / "named.csv", [first | {"patient": "pat2"}, *rest])
    before = read_tree(folder)
    assert "--patients stated" in call(folder, "import named.yaml", 2)
    assert read_tree(folder) == before


@pytest.mark.slow
def test_patients_that_the_user_has_typed_stay_stated(tmp_path: Path) -> None:
    folder = unpack_release(GUESSING, tmp_path, "tables")
    rows = read_rows(folder / "named.csv")
    write_rows(folder / "named.csv", [row | {"patient": f"MRN{row['patient']}"} for row in rows])
    call(folder, "import named.yaml")
    assert list_samples(folder, "named").group == "patient"


@pytest.mark.slow
def test_template_replaces_the_guess_without_a_question(tmp_path: Path) -> None:
    folder = unpack_release(GUESSING, tmp_path, "tables")
    call(folder, "import named.yaml --files {label}/{patient}_{id}.png")
    assert list_samples(folder, "named").group == "patient"


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("answer", ["stated", "guessed"])
@pytest.mark.parametrize("name", ["named", "boxes"])
def test_guess_that_a_later_import_has_left_is_refused_until_the_user_answers(
    imported_again: Path, name: str, answer: str
) -> None:
    with pytest.raises(DataError, match="E337"):
        list_samples(imported_again, name)
    assert "--patients guessed" in call(imported_again, f"import {name}.yaml", 2)
    call(imported_again, f"import {name}.yaml --patients {answer}")
    call(imported_again, f"import {name}.yaml")
    if answer == "guessed":
        assert list_samples(imported_again, name).group != "patient"
    else:
        assert (
            "pat29"
            in (imported_again / ("named.csv", "boxes.coco.json")[name == "boxes"]).read_text()
        )


@pytest.mark.slow
def test_copies_that_a_later_import_has_left_become_split_groups(imported_again: Path) -> None:
    with pytest.raises(DataError, match="E337"):
        list_samples(imported_again, "copies")
    call(imported_again, "import copies.yaml")
    assert "original" not in read_rows(imported_again / "copies.csv")[0]
    assert count_group_sizes(list_samples(imported_again, "copies"))[2] >= 29


@pytest.mark.slow
def test_site_cannot_seal_guessed_patients(tmp_path: Path) -> None:
    folder = unpack_release(GUESSING, tmp_path, "tables", "private")
    call(folder, "site init north --twin ct-01=named --url https://127.0.0.1:28443")
    record = json.loads((folder / "named.csv.import.json").read_text())
    (folder / "site/ct.csv.import.json").write_text(json.dumps(record | {"path": "../named"}))
    shutil.copy(folder / "named.csv", folder / "site/ct.csv")
    settings = folder / "site/site.yaml"
    settings.write_text(set_key(settings.read_text(), ("twins", "ct-01"), "manifest", "ct.csv"))
    scenario = {
        "seed": 1,
        "rounds": 1,
        "method": "gossip_lda",
        "privacy": {"epsilon": 3, "public": "../private/public"},
        "topology": {"use": "complete", "twins": 1},
        "data": {"use": "images", "classes": ["a", "b"], "size": 32},
    }
    (folder / "s.yaml").write_text(json.dumps(scenario))
    fingerprint = read_fingerprint(call(folder, "federate s.yaml north.card"))
    assert "guessed patient of 59 cases" in call(folder, "import site/site.yaml")
    assert "patient" in call(folder, f"site check s.federation --accept {fingerprint}", 2)
    call(folder, "site seal --yes", 2)
