"""What the user states about a folder is used as given, and `new` prints its guess as options."""

import shlex
import tempfile
from pathlib import Path

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from PIL import Image
from scipy.ndimage import gaussian_filter

from p2pftl.core.errors import DataError, UsageError
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from p2pftl.importing.starter.layout_options import describe_layout
from p2pftl.importing.starter.template import write_starter_scenario
from p2pftl.scenario.load import load_scenario
from tests.support.cases import slow, sweep
from tests.support.data.ct_volume import make_volume, write_nifti, write_series
from tests.support.data.imports import get_detail
from tests.support.data.layouts import make_noise, write_file
from tests.support.data.mask_pictures import COUNT, make_picture, save, write_pictures

COLUMNS = ("label", "patient", "site", "split")
CASES = [
    {
        "id": f"{100 + k}",
        "label": ("benign", "malignant")[k % 2],
        "patient": f"p{k // 2}",
        "site": ("siteA", "siteB")[k // 2 % 2],
        "split": "test" if k < 8 else "train",
    }
    for k in range(24)
]


@st.composite
def draw_templates(draw):
    """Draw a template of the files, and one of their masks or None."""
    has_masks = draw(st.booleans())
    optional = draw(st.lists(st.sampled_from(["patient", "site", "split"]), unique=True))
    fields = draw(st.permutations(optional if has_masks else ["label", *optional]))
    text = draw(st.sampled_from(["", "download/"]))
    for field in fields:
        text += f"{{{field}}}" + draw(st.sampled_from(["/", "/", "_", "-"]))
    text += draw(st.sampled_from(["{id}", "scan{id}", "({id})"]))
    if not has_masks:
        return f"{text}.png", None
    forms = [("{}.png", "{}_drawn.png"), ("Data/{}.png", "Ground/{}.png"), ("{}/a.png", "{}/b.bmp")]
    return tuple(form.replace("{}", text) for form in draw(st.sampled_from(forms)))


def list_table(data):
    return {
        row["file"]: {name: row[name] for name in ("mask", *COLUMNS) if row.get(name)}
        for row in data.rows
    }


def read_printed_options(data):
    lines = dict(describe_layout(data, ImportOptions()))
    words = {topic: shlex.split(text) for topic, text in lines.items()}
    assert all(own[0] == f"--{topic}" for topic, own in words.items())
    assert all((data.path / own[-1]).is_file() for own in words.values())
    return ImportOptions(**{topic: own[1] for topic, own in words.items()})


@pytest.mark.slow
@pytest.mark.parametrize("examples", [15, slow(60), sweep(300)])
def test_stated_and_printed_templates_give_the_table_of_the_layout(tmp_path, examples):
    @settings(max_examples=examples, database=None, phases=[Phase.generate], deadline=None)
    @given(draw_templates())
    def check(templates):
        files, masks = templates
        root = Path(tempfile.mkdtemp(dir=tmp_path))
        expected = {}
        for k, case in enumerate(CASES):
            pixels, labels = make_picture(k)
            row = {name: case[name] for name in COLUMNS if f"{{{name}}}" in files}
            save(root / files.format(**case), pixels)
            if masks:
                row["mask"] = masks.format(**case)
                save(root / row["mask"], labels)
            expected[files.format(**case)] = row
        assert list_table(import_folder(root, ImportOptions(files=files, masks=masks))) == expected
        try:
            guessed = import_folder(root, ImportOptions())
        except DataError as error:
            if error.code == "E335" and not masks:  # the folders need a question
                return
            raise
        assert list_table(guessed).keys() == expected.keys()  # no mask is an input
        printed = read_printed_options(guessed)
        assert list_table(import_folder(root, printed)) == list_table(guessed)

    check()


@pytest.mark.parametrize(
    ("files", "masks", "code"),
    [
        ("{label}/{name}.png", None, "E613"),
        ("{label}/{id,(}.png", None, "E613"),
        (None, "a/{id}.png", "E613"),
        ("{label}/{id}.jpg", None, "E301"),
        ("{label}/{patient}_{id}.png", None, "E335"),
        ("{split}/{id}.png", None, "E335"),
        ("a/*.png", "b/*.png", "E335"),
    ],
)
def test_template_that_cannot_be_used_as_given_is_refused(tmp_path, files, masks, code):
    for k in range(8):
        write_file(tmp_path / f"{'ab'[k % 2]}/smith_{k}_1.png", make_noise(k))
    with pytest.raises((DataError, UsageError), match=code) as caught:
        import_folder(tmp_path, ImportOptions(files=files, masks=masks))
    assert "smith" not in str(caught.value)


def test_compressed_copy_of_a_mask_is_never_the_input(tmp_path):
    for k in range(COUNT):
        pixels, labels = make_picture(k)
        save(tmp_path / f"IMD{k}/IMD{k}_Dermoscopic_Image/IMD{k}.bmp", pixels)
        for suffix in ("bmp", "jpg"):
            save(tmp_path / f"IMD{k}/IMD{k}_lesion/IMD{k}_lesion.{suffix}", labels.clip(0, 1) * 255)
    rows = import_folder(tmp_path, ImportOptions()).rows
    assert [Path(row["file"]).name for row in rows] == [f"IMD{k}.bmp" for k in range(COUNT)]


def test_masks_that_fit_no_image_become_a_class_only_if_stated(tmp_path):
    for k in range(COUNT):
        pixels, labels = make_picture(k)
        save(tmp_path / f"Data/{k}.png", pixels)
        save(tmp_path / f"Ground/{k + 50}.png", labels)
    with pytest.raises(DataError, match=r"E335 .*--masks"):
        import_folder(tmp_path, ImportOptions())
    data = import_folder(tmp_path, ImportOptions(files="{label}/{id}.png"))
    assert len(data.rows) == 2 * COUNT
    assert [note.code for note in data.notes] == ["E335"]


@pytest.mark.slow
def test_rejected_structure_leaves_the_table_and_the_kept_mask(tmp_path):
    data = write_pictures(tmp_path / "data", mask="masks/{name}/{}.png")
    starter = write_starter_scenario(str(tmp_path / "s"), data, ImportOptions(classes=("liver",)))
    assert "kidney" not in starter.table.read_text()
    source = load_scenario(starter.path, ["data.spacing=null"]).data.source
    cohort = source.read(source.list_samples({}, 0).samples[:1])
    np.testing.assert_array_equal(cohort.masks[0][0], make_picture(0)[1] == 2)


@pytest.mark.parametrize(("column", "use"), [("picture", "images"), ("scan", "labelled_volumes")])
def test_named_table_decides_the_format_of_a_mixed_folder(tmp_path, column, use):
    lines = ["scan,picture,finding"]
    for k in range(6):
        write_file(tmp_path / f"pictures/s{k}.png", make_noise(k))
        write_nifti(tmp_path / f"scans/s{k}.nii", make_volume(k)[0])
        lines.append(f"s{k}.nii,s{k}.png,{k % 2}")
    write_file(tmp_path / "overview.csv", "\n".join(lines))
    options = ImportOptions(
        labels=tmp_path / "overview.csv", file_column=column, label_columns=("finding",)
    )
    data = import_folder(tmp_path, options)
    assert (data.use, {Path(row["file"]).parts[0] for row in data.rows}) == (use, {f"{column}s"})
    assert not data.losses


@pytest.mark.slow
def test_similar_slices_of_stated_patients_are_reported_and_merge_nobody(tmp_path):
    generator = np.random.default_rng(0)
    ring = gaussian_filter(generator.normal(size=(64, 64)), 3) * 400
    lines = ["file,label,patient"]
    for k in range(40):
        tissue = gaussian_filter(generator.normal(size=(64, 64)), 2) * 250
        pixels = ring + tissue / 8 if k < 8 and k % 2 else tissue
        save(tmp_path / f"data/{k}.png", Image.fromarray(np.uint8((120 + pixels).clip(0, 255))))
        lines.append(f"{k}.png,{k // 2 % 2},person{k // 2}")
    write_file(tmp_path / "data/labels.csv", "\n".join(lines))
    starter = write_starter_scenario(str(tmp_path / "s"), tmp_path / "data")
    assert starter.found.endswith("of 20 patients")
    assert get_detail(starter, "warning").startswith("4 of 40 images")


def test_template_that_divides_a_dicom_patient_is_refused(tmp_path):
    for k in range(8):
        write_series(tmp_path / f"{'ab'[k % 2]}/visit{k}", make_volume(k)[0][:2], f"id{k // 2}")
    with pytest.raises(DataError, match="E306"):
        import_folder(tmp_path, ImportOptions(files="{label}/{patient}"))


def test_ids_that_restart_in_each_class_are_noted_until_the_user_divides_them(tmp_path):
    for k in range(24):
        write_file(tmp_path / f"{'ab'[k % 2]}/{1 + k // 2}_0.png", make_noise(k))
    for answer, patients, notes in ((None, 12, ["E306"]), ("label,patient", 24, [])):
        options = ImportOptions(files="{label}/{patient}_{id}.png", patient_column=answer)
        data = import_folder(tmp_path, options)
        assert len({row["patient"] for row in data.rows}) == patients
        assert [note.code for note in data.notes] == notes


def test_drawings_that_fit_the_images_of_another_class_are_inputs_if_declared(tmp_path):
    write_pictures(tmp_path, "photo/{}.png", "drawing/{}.png")
    with pytest.raises(DataError, match=r"E335 .*--classes"):
        import_folder(tmp_path, ImportOptions(files="{label}/{id}.png"))
    options = ImportOptions(files="{label}/{id}.png", classes=("photo", "drawing"))
    assert len(import_folder(tmp_path, options).rows) == 2 * COUNT


def test_numbers_with_other_leading_zeros_pair_in_printed_templates(tmp_path):
    write_pictures(tmp_path, "scans/i{:04}.png", "Ground/liver_{:03}.png")
    printed = read_printed_options(import_folder(tmp_path, ImportOptions()))
    assert (printed.files, printed.masks) == ("scans/i{id}.png", "Ground/liver_{id}.png")


@pytest.mark.parametrize("mask", ["masks/{}.png", "images/{}_drawn.png"])
def test_mask_of_a_missing_rescan_joins_no_other_image(tmp_path, mask):
    names = [f"case{k // 2}{'_2' if k % 2 else ''}" for k in range(16)]
    for k, name in enumerate(names):
        pixels, labels = make_picture(k)
        save(tmp_path / f"images/{name}.png", pixels)
        save(tmp_path / mask.format(name), labels)
    (tmp_path / f"images/{names.pop(3)}.png").unlink()
    pairs = {row["file"]: row["mask"] for row in import_folder(tmp_path, ImportOptions()).rows}
    assert pairs == {f"images/{name}.png": mask.format(name) for name in names}


def test_file_names_that_repeat_at_each_site_are_told_apart_by_the_column_of_sites(tmp_path):
    lines = ["klinik,file,befund"]
    for k in range(16):
        write_file(tmp_path / f"{('Nord', 'Sued')[k % 2]}/{k // 2}.png", make_noise(k))
        lines.append(f"{('Nord', 'Sued')[k % 2]},{k // 2}.png,{k % 3}")
    write_file(tmp_path / "liste.csv", "\n".join(lines))
    options = ImportOptions(label_columns=("befund",), site_column="klinik")
    rows = import_folder(tmp_path, options).rows
    assert [(row["file"], row["label"]) for row in rows[:2]] == [
        ("Nord/0.png", "0"),
        ("Sued/0.png", "1"),
    ]


def test_masks_in_gif_files_are_paired_and_read(tmp_path):
    for k in range(COUNT):
        picture, mask = make_picture(k)
        save(tmp_path / f"images/{k}_training.tif", picture)
        save(tmp_path / f"manual/{k}_manual.gif", 255 * (mask > 0).astype(np.uint8))
    data = import_folder(tmp_path, ImportOptions())
    assert [row["mask"] for row in data.rows] == [f"manual/{k}_manual.gif" for k in range(COUNT)]
    assert len(data.keys["structures"]) == 1


def test_preview_that_is_named_after_the_mask_is_not_taken_for_its_input(tmp_path):
    for k in range(COUNT):
        picture, mask = make_picture(k)
        save(tmp_path / f"frames/{k}.png", picture)
        save(tmp_path / f"previews/{k}_mask_bbox.png", np.flipud(picture))
        save(tmp_path / f"drawn/{k}_mask.png", 255 * (mask > 0).astype(np.uint8))
    with pytest.raises(DataError, match="E335"):
        import_folder(tmp_path, ImportOptions())
