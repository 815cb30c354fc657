"""Pictures with masks, from `p2pftl new` to the cohort."""

import io
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any, cast

import numpy as np
import pytest
from PIL import Image

from p2pftl.core.errors import DataError
from p2pftl.core.findings import Level
from p2pftl.data.findings import classify_note
from p2pftl.data.sources.images import Images
from p2pftl.data.sources.volumes import Volumes
from p2pftl.data.volumes.picture_masks import read_picture_mask
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow
from tests.support.data.imports import get_detail, import_source
from tests.support.data.mask_pictures import (
    COLOURS,
    COUNT,
    make_picture,
    save,
    start_source,
    with_palette,
    write_pictures,
)

PIXELS, MASKS = map(np.stack, zip(*map(make_picture, range(COUNT)), strict=True))


def read(source: Volumes) -> Any:
    source = replace(source, spacing=None, broken="refuse")
    return source.read(source.list_samples({}, 0).samples)


def make_source(path: Path, **keys: Any) -> Volumes:
    options = ImportOptions(task="segmentation")
    return cast(Volumes, import_source(path, options, structures={"a": "1", "b": "2"}, **keys))


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("image", "mask"),
    [
        ("images/{}.png", "masks/{}.png"),
        slow("set with masks/frames/{}.tif", "set with masks/Ground Truth/{}.png"),
        slow("{}.png", "{}_mask.png"),
        ("images/seg_{}.png", "masks/seg_{}.png"),
        slow("img_{}.png", "mask_{}.png"),
        slow("CXR_png/a_{}.png", "masks/a_{}_mask.png"),
        slow("2d_images/ID_{}.tif", "2d_masks/ID_{}.tif"),
        ("train_images/{}.png", "train_labels/{}.png"),
        slow("case{}/image.png", "case{}/mask.png"),
        slow("case{}/image.png", "case{}/{name}.png"),
        slow("patient{half}/images/{rest}.png", "patient{half}/masks/{rest}.png"),
        ("images/p{half}/{rest}.png", "masks/p{half}/{rest}.png"),
        slow("images/{}.png", "masks/{name}/{}.png"),
        slow("images/{}.png", "{name} masks/{}.png"),
        slow("images/{}.png", "{name}/{}.png"),
        ("images/{}.png", "masks/{}_{name}.png"),
        slow("{}.png", "{}_{name}_mask.png"),
        slow("images/images/ID{half}_{rest}.png", "masks/masks/ID{half}_mask_{rest}.png"),
        slow("volume-{half}_{rest}.png", "segmentation-{half}_{name}mask_{rest}.png"),
    ],
)
def test_each_layout_pairs_pictures_with_their_own_masks(
    tmp_path: Path, image: str, mask: str
) -> None:
    cohort = read(start_source(write_pictures(tmp_path / "data", image, mask)))
    np.testing.assert_array_equal(np.concatenate(cohort.volumes), PIXELS)
    np.testing.assert_array_equal(np.concatenate(cohort.masks), MASKS)
    assert cohort.structures == (("kidney", "liver") if "name" in mask else ("label 1", "label 2"))


def shuffle_palette(mask: Any) -> Image.Image:
    order = np.random.default_rng(mask.sum()).permutation(3).astype(np.uint8)
    return with_palette(order[mask], COLOURS[order.argsort()])


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    ("suffix", "encode", "errors"),
    [
        ("png", lambda mask: mask * 127, 0),
        slow("png", lambda mask: mask.astype(np.uint16) * 1000, 0),
        slow("png", lambda mask: np.dstack([mask] * 3), 0),
        ("png", lambda mask: mask.repeat(2, 0).repeat(2, 1), 0),
        slow("png", with_palette, 0),
        slow("png", shuffle_palette, 0),
        ("png", COLOURS.__getitem__, 0),
        slow("png", lambda mask: Image.fromarray(mask * 127).resize((144, 120)), 0.005),
        slow("jpg", lambda mask: mask * 127, 0),
        slow("jpg", COLOURS.__getitem__, 0.02),
    ],
)
def test_each_encoding_gives_the_drawn_labels(
    tmp_path: Path, suffix: str, encode: Any, errors: float
) -> None:
    cohort = read(
        start_source(write_pictures(tmp_path / "data", mask="masks/{}." + suffix, encode=encode))
    )
    assert len(cohort.structures) == 2
    assert np.mean(np.concatenate(cohort.masks) != MASKS) <= errors


def store_greys(grey: Any, greys: Any) -> Image.Image:
    """Store a grey picture as indices of the nearest of `greys`."""
    indices = np.abs(grey[..., None].astype(int) - greys).argmin(2).astype(np.uint8)
    return with_palette(indices, np.repeat(greys, 3).astype(np.uint8))


@pytest.mark.parametrize("quality", [75, 95, 100])
@pytest.mark.parametrize(
    ("suffix", "encode"),
    [
        ("tif", lambda grey: store_greys(grey, np.arange(256))),
        ("bmp", lambda grey: store_greys(grey, np.random.default_rng(0).permutation(256))),
        ("png", lambda grey: store_greys(grey, np.unique(grey)[::-1])),
        ("png", lambda grey: store_greys(grey, np.arange(0, 256, 17))),
        ("png", lambda grey: Image.fromarray(grey).convert("RGBA")),
        ("bmp", lambda grey: Image.fromarray(grey).convert("RGB")),
        ("tif", Image.fromarray),
    ],
)
def test_binary_mask_that_was_a_jpeg_file_has_one_label(
    tmp_path: Path, suffix: str, encode: Any, quality: int
) -> None:
    rows, columns = np.ogrid[:64, :64]
    spot = np.hypot(rows - 30, columns - 25) < 13
    lossy = io.BytesIO()
    Image.fromarray(np.uint8(255) * spot).save(lossy, "JPEG", quality=quality)
    save(tmp_path / f"mask.{suffix}", encode(np.asarray(Image.open(lossy))))
    mask = read_picture_mask(tmp_path / f"mask.{suffix}", None, "")
    np.testing.assert_array_equal(mask.labels[0], 255 * spot)


@pytest.mark.parametrize("greys", [(0, 128, 255), (255, 100, 0), range(256)])
def test_label_map_with_a_grey_palette_keeps_its_indices(tmp_path: Path, greys: Any) -> None:
    save(tmp_path / "mask.png", with_palette(MASKS[0], np.repeat(greys, 3).astype(np.uint8)))
    mask = read_picture_mask(tmp_path / "mask.png", None, "")
    np.testing.assert_array_equal(mask.labels[0], MASKS[0])
    assert not mask.is_smeared


@pytest.mark.slow
def test_zip_file_and_table_give_the_same_masks(tmp_path: Path) -> None:
    data = write_pictures(tmp_path / "data", "a/{}.png", "b/x{}.png")
    lines = [f"a/{k}.png,b/x{k}.png,p{k // 2}\n" for k in range(COUNT)]
    (data / "cases.csv").write_text("image,mask,patient\n" + "".join(lines))
    packed = shutil.make_archive(str(tmp_path / "set"), "zip", write_pictures(tmp_path / "loose"))
    for path, group, patients in ((data, "patient", 4), (Path(packed), "image", COUNT)):
        source = start_source(path)
        np.testing.assert_array_equal(np.concatenate(read(source).masks), MASKS)
        catalogue = source.list_samples({}, 0)
        assert (catalogue.group, catalogue.unit) == (group, "grey")
        assert len({sample.patient for sample in catalogue.samples}) == patients


@pytest.mark.parametrize(
    ("images", "masks", "pixels"),
    [
        ("{}_images", "{}_masks", PIXELS),
        slow("X_{}", "y_{}", PIXELS[..., None] / 255),
        slow("{}_imgs", "{}_labels", PIXELS[:, None].repeat(3, 1)),
    ],
)
def test_archive_without_train_trains_on_val(
    tmp_path: Path, images: str, masks: str, pixels: Any
) -> None:
    arrays = {}
    for part, rows in (("val", slice(6)), ("test", slice(6, None))):
        arrays[images.format(part)] = pixels[rows]
        arrays[masks.format(part)] = MASKS[rows]
        arrays[f"{part}_patients"] = np.arange(COUNT)[rows] // 2
    np.savez(tmp_path / "set.npz", **arrays)
    for is_private in (False, True):
        source = replace(start_source(tmp_path / "set.npz"), independent_patients=is_private)
        catalogue = source.list_samples({}, 0)
        assert catalogue.objection is None
        assert [sample.split for sample in catalogue.samples] == ["train"] * 6 + ["test"] * 2
        assert len({sample.patient for sample in catalogue.samples}) == 4
        np.testing.assert_array_equal(np.concatenate(read(source).volumes), PIXELS)


@pytest.mark.slow
def test_16_bit_pages_keep_their_values_and_need_a_window(tmp_path: Path) -> None:
    deep = PIXELS.astype(np.uint16) * 200
    for folder, array in (("images", deep), ("masks", MASKS)):
        for k in range(0, COUNT, 2):
            pages = [Image.fromarray(array[k + 1])]
            save(tmp_path / f"data/{folder}/{k}.tif", array[k], save_all=True, append_images=pages)
    cohort = read(replace(start_source(tmp_path / "data"), window=(25000, 50000)))
    np.testing.assert_array_equal(np.concatenate(cohort.volumes), deep)
    np.testing.assert_array_equal(np.concatenate(cohort.masks), MASKS)
    with pytest.raises(DataError, match="E330"):
        read(make_source(tmp_path / "data", window=None))


def test_empty_mask_means_absent_and_spacing_counts_pixels(tmp_path: Path) -> None:
    write_pictures(tmp_path)
    save(tmp_path / "images/0.png", PIXELS[0, :20])
    save(tmp_path / "masks/0.png", 0 * MASKS[0, :20])
    source = make_source(tmp_path, spacing=(1, 2, 2))
    cohort = source.read(source.list_samples({}, 0).samples)
    assert [volume.shape for volume in cohort.volumes[:2]] == [(1, 10, 24), (1, 20, 24)]
    assert cohort.contoured.all()
    assert cohort.window == (127.5, 255)
    assert not source.can_rescan


def test_nnunet_pictures_get_the_names_of_their_labels(tmp_path: Path) -> None:
    data = write_pictures(tmp_path / "data", "imagesTr/c{}_0000.png", "labelsTr/c{}.png")
    (data / "dataset.json").write_text('{"labels": {"background": 0, "kidney": 1, "liver": 2}}')
    cohort = read(start_source(data))
    assert cohort.structures == ("kidney", "liver")
    np.testing.assert_array_equal(np.concatenate(cohort.masks), MASKS)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["{role}/case{}_{}.png", slow("p{}/{role}/{}.png"), slow("case{}_slice{}.npz")]
)
def test_slices_of_a_patient_are_grouped_by_their_names(tmp_path: Path, name: str) -> None:
    data = tmp_path / "data"
    data.mkdir()
    for k in range(3 * COUNT):
        pixels, mask = make_picture(k)
        if name.endswith("npz"):
            np.savez(data / name.format(*divmod(k, 3)), image=pixels, label=mask)
        else:
            save(data / name.format(*divmod(k, 3), role="images"), pixels)
            save(data / name.format(*divmod(k, 3), role="masks"), mask)
    catalogue = start_source(data).list_samples({}, 0)
    assert catalogue.group == "image"
    assert [one.patient for one in catalogue.samples] == [
        f"p{1 + k // 3 * 3:04d}" for k in range(24)
    ]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(("tint", "is_lost"), [((59, -30, 0), True), ((0, 0, 0), False)])
def test_colour_that_is_lost_is_a_warning_that_names_the_guide(
    tmp_path: Path, tint: tuple[int, ...], is_lost: bool
) -> None:
    data = write_pictures(tmp_path / "data")
    for k in range(COUNT):
        pixels = PIXELS[k, ..., None] // 2 + (MASKS[k, ..., None] > 0) * tint
        save(data / f"images/{k}.png", pixels.astype(np.uint8))
    starter = write_starter_scenario(str(tmp_path / "s"), data)
    warned = get_detail(starter, "warning")
    assert ("E355" in warned) == ("own-project.md" in warned) == is_lost
    notes = load_scenario(starter.path).data.source.list_samples({}, 0).notes
    levels = [classify_note(note) for note in notes if note.startswith("E355")]
    assert levels == [Level.WARNING] * is_lost


def test_transposed_mask_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="E342"):
        read(make_source(write_pictures(tmp_path, encode=np.transpose)))


def test_pictures_without_their_key_are_refused_with_its_name(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"data\.pictures"):
        read(replace(make_source(write_pictures(tmp_path)), pictures=False))


def test_classes_with_masks_are_segmented_only_on_request(tmp_path: Path) -> None:
    data = write_pictures(tmp_path / "data", "{half}/{}.png", "{half}/{}_mask.png")
    (data / "0").rename(data / "benign")
    (data / "1").rename(data / "malignant")
    with pytest.raises(DataError, match="E335") as caught:
        start_source(data)
    assert "--task segmentation" in str(caught.value.answers)
    assert isinstance(start_source(data, task="classification"), Images)
    np.testing.assert_array_equal(
        np.concatenate(read(start_source(data, labels=data)).masks), MASKS
    )


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize(
    "layout", ["p{half}/ROLE/{rest}.png", "ROLE/p{half}/{rest}.png", "p{half}_ROLE/{rest}.png"]
)
def test_mask_without_its_picture_is_not_given_to_another_patient(
    tmp_path: Path, layout: str
) -> None:
    images = layout.replace("ROLE", "images")
    write_pictures(tmp_path, images, layout.replace("ROLE", "masks"))
    (tmp_path / images.format(half=0, rest=0)).unlink()
    cohort = read(make_source(tmp_path, independent_patients=True))
    np.testing.assert_array_equal(np.concatenate(cohort.masks), MASKS[1:])


@pytest.mark.parametrize("is_private", [False, True])
def test_one_mask_changes_the_model_card_only_without_privacy(
    tmp_path: Path, is_private: bool
) -> None:
    source = make_source(write_pictures(tmp_path), independent_patients=is_private)
    before = source.list_samples({}, 0)
    save(tmp_path / "masks/0.png", with_palette(MASKS[0]))
    assert before.objection is None
    assert (source.list_samples({}, 0).input_facts == before.input_facts) == is_private


def test_site_recognises_a_picture_that_it_has_classified(tmp_path: Path) -> None:
    write_pictures(tmp_path, "a/{}.png", "a/{}_mask.png")
    classified = import_source(
        tmp_path, ImportOptions(files="{label}/{id,[0-9]+}.png"), classes=("a", "b")
    ).list_samples({}, 0)
    assert make_source(tmp_path).list_samples({}, 0).identities == classified.identities


def test_copy_in_a_folder_named_after_segmentation_is_no_structure(tmp_path: Path) -> None:
    for folder in ("slices", "lgg-mri-segmentation/slices"):
        write_pictures(tmp_path / "data" / folder, "{}.png", "{}_mask.png")
    cohort = read(start_source(tmp_path / "data"))
    assert cohort.structures == ("label 1", "label 2")
    assert {mask.tobytes() for mask in cohort.masks} == {mask.tobytes() for mask in MASKS}


@pytest.mark.slow
def test_mask_folders_of_many_patients_name_no_structures(tmp_path: Path) -> None:
    for k in range(24):
        pixels, labels = make_picture(k)
        save(tmp_path / f"data/images/{k}.png", pixels)
        save(tmp_path / f"data/masks/Smith {k // 2}/{k}.png", labels)
    assert [*start_source(tmp_path / "data").structures] == ["label 1", "label 2"]


def test_colour_that_jpeg_has_faded_is_no_further_label(tmp_path: Path) -> None:
    mask = np.zeros((48, 48, 3), np.uint8)
    mask[16:32, 16:32, 2] = 218
    save(tmp_path / "mask.jpg", mask)
    found = read_picture_mask(tmp_path / "mask.jpg", None, "", ["#0000ff"])
    assert [*found.names.values()] == ["#0000ff"]


@pytest.mark.quick_cases(1)
@pytest.mark.parametrize("direction", [1, -1], ids=["dark first", "bright first"])
def test_masks_of_the_best_jpeg_quality_with_own_palettes_give_one_structure(
    tmp_path: Path, direction: int
) -> None:
    def encode(mask: Any) -> Image.Image:
        lossy = io.BytesIO()
        Image.fromarray(np.uint8(255) * (mask == 1)).save(lossy, "JPEG", quality=100)
        # `Image.quantize` would merge the ripples since Pillow 13.1.
        pixels = np.asarray(Image.open(lossy))
        greys = np.unique(pixels)[::direction]
        picture = Image.fromarray(np.uint8((pixels[..., None] == greys).argmax(2)))
        picture.putpalette(np.repeat(greys, 3).tolist())
        return picture

    cohort = read(start_source(write_pictures(tmp_path / "data", encode=encode)))
    assert cohort.structures == ("label 255",)
    np.testing.assert_array_equal(np.concatenate(cohort.masks), MASKS == 1)


@pytest.mark.parametrize(
    ("step", "declared", "labels"), [(3, (), [255]), (1, (), [1, 255]), (3, ("1",), [1, 255])]
)
def test_faint_value_is_a_label_only_if_it_is_connected_or_declared(
    tmp_path: Path, step: int, declared: Any, labels: list[int]
) -> None:
    pixels = np.pad(np.full((16, 16), 255, np.uint8), 8)
    pixels[4, ::step] = 1
    save(tmp_path / "mask.png", pixels)
    assert [*read_picture_mask(tmp_path / "mask.png", None, "", declared).names] == labels


def test_close_labels_beside_compressed_masks_need_a_choice(tmp_path: Path) -> None:
    data = write_pictures(tmp_path / "data", encode=np.array([0, 254, 255], np.uint8).take)
    Image.fromarray(np.uint8(255) * (MASKS[0] > 0)).save(data / "masks/0.jpg")
    (data / "masks/0.png").unlink()
    with pytest.raises(DataError, match=r"E335 .*254 and 255"):
        start_source(data)
