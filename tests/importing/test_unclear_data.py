"""`p2pftl new` says what it cannot know, and shows no name that could be a patient's."""

import pytest

from p2pftl.core.errors import DataError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from p2pftl.importing.starter.template import write_starter_scenario
from tests.support.data.layouts import MASK, make_noise, write_file


@pytest.mark.parametrize(
    "layout",
    [
        ("images/{0}_eye.png", "1st_manual/{0}_manual1.png", "mask/{0}_eye_mask.png"),
        ("D{0}/D{0}_Dermoscopic/D{0}.png", "D{0}/D{0}_lesion/D{0}_lesion.png"),
    ],
    ids=["DRIVE", "PH2"],
)
def test_masks_without_a_telling_name_are_no_inputs_and_a_table_chooses_among_them(
    tmp_path, layout
):
    image, *masks = layout
    data = tmp_path / "data"
    for k in range(4):
        write_file(data / image.format(k), make_noise(k))
        for mask in masks:
            write_file(data / mask.format(k), MASK)
    rows = import_folder(data, ImportOptions()).rows
    assert [row["file"] for row in rows] == [image.format(k) for k in range(4)]
    assert rows[0]["mask"] == ";".join(mask.format(0) for mask in masks)
    lines = [f"{image},{masks[0]}".format(k) for k in range(4)]
    write_file(tmp_path / "pairs.csv", "\n".join(["file,mask", *lines]))
    imported = import_folder(data, ImportOptions(labels=tmp_path / "pairs.csv"))
    assert [f"{row['file']},{row['mask']}" for row in imported.rows] == lines


def test_finding_with_uncertain_cases_stays_a_target_and_is_named_as_a_to_do(tmp_path):
    lines = ["file,edema,device"]
    for k in range(12):
        write_file(tmp_path / f"data/{k}.png", make_noise(k))
        lines.append(f"{k}.png,{k % 3 - 1},{k % 2}")
    write_file(tmp_path / "data/train.csv", "\n".join(lines))
    options = ImportOptions(task="multilabel")
    starter = write_starter_scenario(str(tmp_path / "s"), tmp_path / "data", options)
    assert "2 targets" in starter.found
    assert starter.todo.startswith("E333")
    assert "edema" in starter.todo


def test_names_of_tables_are_shown_without_a_patients_name_or_number(tmp_path):
    for k in range(12):
        write_file(tmp_path / f"data/{'ab'[k % 2]}/{k}.png", make_noise(k))
    write_file(tmp_path / "data/Müller Erika 4711_metadata.csv", "day,dose\n100,200")
    write_file(tmp_path / "data/ErikaLabels4711.csv", "file,site\na/0.png,north")
    details = str(write_starter_scenario(str(tmp_path / "s"), tmp_path / "data").details)
    assert "*_metadata.csv" in details
    assert not any(text in details for text in ("Müller", "Erika", "4711"))
    write_file(tmp_path / "data/Erika.csv", "day,dose\n1,2")  # both numbers could name a file
    with pytest.raises(DataError, match="E335") as caught:
        import_folder(tmp_path / "data", ImportOptions())
    assert "Erika" not in str(caught.value)
