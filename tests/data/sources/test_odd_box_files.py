"""Odd COCO, Pascal VOC and YOLO files give the right boxes, a counted fault, or an error."""

import json
import re
from dataclasses import replace

import pytest

from p2pftl.core.errors import DataError
from p2pftl.data.sources.boxes import CocoBoxes
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from tests.support.cases import slow
from tests.support.data import layouts
from tests.support.data.imports import import_source

PICTURES = layouts.make_pictures()


def list_boxes(root, **keys):
    """Return the class names and edges of each image's boxes, and the notes."""
    if (root / "coco.json").exists():
        source = CocoBoxes(str(root), str(root / "coco.json"), size=64, **keys)
    else:
        source = import_source(root, size=64, **keys)
    catalogue = source.list_samples({}, 0)
    boxes = [
        ([catalogue.classes[kind] for kind in sample.kinds], sample.edges)
        for sample in catalogue.samples
    ]
    return boxes, " ".join(catalogue.notes)


def edit_coco(root, key, changes):
    """Change the third and fourth entry under `key`, which belong to two images."""
    document = json.loads((root / "coco.json").read_text())
    for entry in document[key][2:4]:
        entry.update(changes)
    (root / "coco.json").write_text(json.dumps(document))


def edit_files(files, pattern, replacement):
    for file in files:
        file.write_text(re.sub(pattern, replacement, file.read_text()))


def assert_two_images_are_faulty(root):
    if (root / "coco.json").exists():
        with pytest.raises(DataError, match="first of 2 such faults"):
            list_boxes(root)
    else:
        assert [note.count for note in import_folder(root, ImportOptions()).notes] == [2]
    assert len(list_boxes(root, broken="skip")[0]) == len(PICTURES) - 2


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize(
    ("key", "changes"),
    [
        ("annotations", {"bbox": []}),
        ("annotations", {"bbox": None}),
        ("annotations", {"bbox": [5, 5, 9, 9, 45]}),
        ("annotations", {"category_id": 99}),
        ("images", {"split": "later"}),
        ("images", {"file_name": "../2.png"}),
        ("images", {"file_name": "2.png"}),  # each entry has only some of the image's boxes
        ("images", {"width": float("inf")}),
    ],
)
def test_faulty_coco_entries_affect_only_their_images(tmp_path, key, changes):
    layouts.clean_coco(tmp_path, PICTURES)
    edit_coco(tmp_path, key, changes)
    assert_two_images_are_faulty(tmp_path)


@pytest.mark.parametrize("changes", [{"width": 0, "height": None}, {"patient": float("nan")}])
def test_zero_size_or_nan_patient_in_coco_image_entry_is_treated_as_absent(tmp_path, changes):
    layouts.clean_coco(tmp_path, PICTURES)
    expected = list_boxes(tmp_path)
    edit_coco(tmp_path, "images", changes)
    assert list_boxes(tmp_path) == expected


def test_coco_boxes_with_unknown_image_id_raise_error_unless_skipped(tmp_path):
    layouts.clean_coco(tmp_path, PICTURES)
    edit_coco(tmp_path, "annotations", {"image_id": 99})
    with pytest.raises(DataError, match=r"E333.*image_id"):
        list_boxes(tmp_path)
    assert "image_id" in list_boxes(tmp_path, broken="skip")[1]


def test_coco_boxes_in_corner_format_are_refused_even_if_some_boxes_are_empty(tmp_path):
    pictures = [
        replace(one, boxes=[(name, x, y, x + w, y + h) for name, x, y, w, h in one.boxes])
        for one in PICTURES
    ]
    layouts.clean_coco(tmp_path, pictures)
    edit_coco(tmp_path, "annotations", {"bbox": [0, 0, 0, 0]})
    with pytest.raises(DataError, match="right, bottom"):
        list_boxes(tmp_path, broken="skip")


@pytest.mark.parametrize(
    ("pattern", "replacement"),
    [
        ("<annotation>", '<annotation xmlns="urn:voc">'),
        slow("(<object>.*</object>)", r"<objects>\1</objects>"),
        slow("(<object>.*</object>)", r"\1\1"),
        slow("nodule", "Nodule"),
    ],
)
def test_pascal_voc_format_variants_give_same_boxes(tmp_path, pattern, replacement):
    layouts.voc_beside_images(tmp_path, PICTURES)
    expected = list_boxes(tmp_path)[0]
    edit_files(tmp_path.glob("test/*.xml"), pattern, replacement)
    assert (
        list_boxes(tmp_path)[0] == list_boxes(tmp_path, classes=("lung", "nodule"))[0] == expected
    )


def test_pascal_voc_object_with_several_boxes_keeps_them_all(tmp_path):
    layouts.voc_beside_images(tmp_path, PICTURES[4:5])
    edit_files(tmp_path.rglob("*.xml"), "</object><object><name>nodule</name>", "")
    ((names, _),) = list_boxes(tmp_path)[0]
    assert names == ["lung", "lung"]


@pytest.mark.parametrize(("old", "new"), [("bndbox", "robndbox"), ("annotation|object", "roi")])
def test_unreadable_pascal_voc_boxes_make_image_invalid_instead_of_background(tmp_path, old, new):
    layouts.voc_beside_images(tmp_path, PICTURES)
    edit_files(tmp_path.glob("test/[34].xml"), old, new)
    assert_two_images_are_faulty(tmp_path)


def test_images_in_two_yolo_split_lists_are_left_out_and_counted(tmp_path):
    layouts.darknet(tmp_path, PICTURES)
    edit_files([tmp_path / "train.txt"], r"\Z", "\n2.png\n3.png")
    assert_two_images_are_faulty(tmp_path)


def test_identical_images_with_different_box_classes_are_both_left_out(tmp_path):
    layouts.darknet(tmp_path, [replace(PICTURES[0], boxes=()), *PICTURES])
    assert len(list_boxes(tmp_path, broken="skip")[0]) == len(PICTURES) - 1


def test_yolo_classes_counted_from_one_are_refused_instead_of_shifted(tmp_path):
    layouts.yolo_images_first(tmp_path, PICTURES)
    edit_files(tmp_path.rglob("*.txt"), r"(?m)^\d", lambda found: str(int(found[0]) + 1))
    with pytest.raises(DataError, match=r"E333.*from 1"):
        list_boxes(tmp_path, broken="skip")


def test_yolo_boxes_in_corner_format_are_refused(tmp_path):
    layouts.yolo_images_first(tmp_path, PICTURES)
    edit_files(tmp_path.rglob("*.txt"), " .*", " 0.1 0.2 0.5 0.6")
    with pytest.raises(DataError, match=r"E333.*right, bottom"):
        list_boxes(tmp_path, broken="skip")


def test_yolo_keypoints_are_not_read_as_polygon(tmp_path):
    layouts.yolo_images_first(tmp_path, PICTURES)
    expected = list_boxes(tmp_path)
    edit_files(tmp_path.rglob("*.txt"), "(?m)$", " 0.3 0.4")
    edit_files([tmp_path / "data.yaml"], "$", "\nkpt_shape: [1, 2]")
    assert list_boxes(tmp_path) == expected
