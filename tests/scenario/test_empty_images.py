"""Test that a detector's images without a box are not checked as a class."""

import pytest

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.update import import_data
from p2pftl.scenario.federation import build_federation
from p2pftl.scenario.load import load_scenario
from tests.support.data.layouts import make_noise, write_file
from tests.support.runs import write_scenario


def build(folder, empty, *, has_split=True):
    for n in range(20):
        part = folder / "data" / ("test" if n >= 16 and has_split else "train")
        write_file(part / f"images/{n}.png", make_noise(n))
        write_file(part / f"labels/{n}.txt", "" if n in empty else "0 0.5 0.5 0.2 0.2")
    base = {"seed": 1, "rounds": 1, "topology": {"use": "ring", "twins": 2}, "task": "detection"}
    data = {"use": "coco_boxes", "path": "data", "size": 64}
    file = write_scenario(folder, base, data=data)
    list(import_data(file, ImportOptions()))
    return build_federation(load_scenario(file))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("empty", "has_split"), [(0, True), (19, True), (0, False)])
def test_single_image_without_a_box_is_used(tmp_path, empty, has_split):
    samples = build(tmp_path, [empty], has_split=has_split).catalogue.samples
    assert sorted(sample.label for sample in samples) == [0] + [1] * 19


def test_test_set_without_any_box_is_refused(tmp_path):
    with pytest.raises(DataError) as caught:
        build(tmp_path, range(16, 20))
    assert caught.value.code == codes.TOO_FEW_PATIENTS
