"""Tables and folders in the forms that public downloads have."""

from pathlib import Path

import numpy as np
import pytest

from p2pftl.core.errors import DataError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from p2pftl.importing.starter.template import write_starter_scenario
from tests.support.data.ct_volume import make_volume
from tests.support.data.imports import import_source
from tests.support.data.layouts import make_noise, write_file
from tests.support.data.mask_pictures import write_volume


def write_pictures(folder: Path, header: str, cells: list[str]) -> Path:
    """Write a picture for each text in `cells`, which is the rest of its line in a table."""
    for k in range(len(cells)):
        write_file(folder / f"Scan{k}.png", make_noise(k))
    lines = [f"Scan{k}.png,{own}" for k, own in enumerate(cells)]
    (folder / "cases.csv").write_text("\n".join([header, *lines]))
    return folder


def test_table_without_a_header_keeps_its_first_case(tmp_path):
    data = import_folder(write_pictures(tmp_path, "", ["ill", "well"] * 4), ImportOptions())
    assert [row["label"] for row in data.rows] == ["ill", "well"] * 4


def test_question_about_a_table_without_a_header_names_no_patient(tmp_path):
    write_pictures(tmp_path, "", ["Mueller,ill", "Wolf,well"] * 4)
    with pytest.raises(DataError, match="E335") as raised:
        import_folder(tmp_path, ImportOptions())
    assert "mueller" not in str(raised.value).lower()
    data = import_folder(tmp_path, ImportOptions(label_columns=("3",)))
    assert [row["label"] for row in data.rows] == ["ill", "well"] * 4


def test_lists_of_findings_become_targets_on_request(tmp_path):
    write_pictures(tmp_path, "file,Finding", ["Mass|Effusion", "Mass", "None found", ""] * 2)
    with pytest.raises(DataError, match=r"E335.*multilabel"):
        import_folder(tmp_path, ImportOptions())
    data = import_folder(tmp_path, ImportOptions("multilabel", label_columns=("Finding",)))
    assert data.keys["targets"] == ["Effusion", "Mass", "None found"]
    cells = [(row["effusion"], row["mass"]) for row in data.rows]
    assert cells == [("1", "1"), ("0", "1"), ("0", "0"), ("", "")] * 2


def test_target_with_the_name_of_a_label_column_is_kept(tmp_path):
    data = write_pictures(tmp_path / "data", "file,diagnosis", [*map(str, range(8))])
    source = import_source(data, ImportOptions("regression", label_columns=("diagnosis",)))
    assert len(source.list_samples({}, 0).samples) == 8


def test_table_of_boxes_is_not_taken_for_classes(tmp_path):
    write_pictures(tmp_path, "filename,class,xmin,ymin,xmax,ymax", ["a,1,1,9,9", "b,2,2,8,8"] * 4)
    with pytest.raises(DataError, match=r"E335.*boxes"):
        import_folder(tmp_path, ImportOptions())
    assert import_folder(tmp_path, ImportOptions("classification")).use == "images"


def test_split_lists_and_spreadsheets_are_named_as_unused(tmp_path):
    write_pictures(tmp_path, "file,label", ["ill", "well"] * 4)
    (tmp_path / "test_list.txt").write_text("Scan0.png")
    (tmp_path / "patients.xlsx").write_bytes(b"PK")
    unused = import_folder(tmp_path, ImportOptions()).unused_tables
    assert {table.name for table in unused} == {"test_list.txt", "patients.xlsx"}


def test_stated_patient_folder_in_train_and_test_is_one_patient(tmp_path):
    for split, patients in (("train", range(16)), ("test", range(14, 24))):
        for p in patients:
            file = tmp_path / f"data/{split}/{'ab'[p % 2]}/patient{p}/0.png"
            write_file(file, make_noise(p + 100 * len(split)))
    options = ImportOptions(files="{split}/{label}/{patient}/0.png")
    samples = import_source(tmp_path / "data", options, broken="skip").list_samples({}, 0).samples
    assert len({sample.patient for sample in samples}) == 24
    assert sum(sample.split == "test" for sample in samples) == 8


def test_bids_table_labels_each_session_of_its_participants(tmp_path):
    for k in range(8):
        name = f"sub-{k // 2}/ses-{k % 2}/anat/sub-{k // 2}_ses-{k % 2}_ct.nii.gz"
        write_volume(tmp_path / "data" / name, make_volume(k)[0])
    lines = [f"sub-{p}\t{'ab'[p % 2]}" for p in range(4)]
    (tmp_path / "data/participants.tsv").write_text("\n".join(["participant_id\tlabel", *lines]))
    samples = import_source(tmp_path / "data").list_samples({}, 0).samples
    assert [sample.label for sample in samples] == [0, 0, 1, 1] * 2
    assert len({sample.patient for sample in samples}) == 4


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("task", "use"), [(None, "labelled_volumes"), ("segmentation", "volumes")])
def test_class_folders_win_over_the_masks_of_a_few_volumes(tmp_path, task, use):
    for k in range(8):
        hu, labels = make_volume(k)
        write_volume(tmp_path / f"studies/{('ill', 'well')[k % 2]}/study_{k}.nii.gz", hu)
        if k < 3:
            write_volume(tmp_path / f"masks/study_{k}_mask.nii.gz", np.uint8(labels))
    assert import_folder(tmp_path, ImportOptions(task)).use == use


def test_error_of_the_trial_names_the_data_and_no_temporary_table(tmp_path):
    for k in range(4):
        write_volume(tmp_path / f"data/p{k}/t1.nii.gz", make_volume(k)[0])
    (tmp_path / "data/labels.csv").write_text("file,label\np0,a\np1,b\np2,a\np3,b")
    with pytest.raises(DataError, match="E301") as raised:
        write_starter_scenario(str(tmp_path / "s"), tmp_path / "data")
    assert raised.value.where == str(tmp_path / "data")
