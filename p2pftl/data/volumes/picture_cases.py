"""List the pictures of a segmentation data set: in a table or in .npz files."""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.findings import (
    DataWarning,
    WarningCollector,
)
from p2pftl.data.npz_file import COUNT_CAP, is_npz, read_array, read_array_shapes
from p2pftl.data.path_names import (
    MASK_WORD,
    SPLIT_WORD,
    find_matching_word,
    normalise_path,
)
from p2pftl.data.volumes.cases import (
    Case,
    CaseList,
    list_cases,
    make_missing_mask_error,
)
from p2pftl.data.volumes.geometry import Shape
from p2pftl.data.volumes.pictures import MIN_SIDE, ArrayRow, is_single_picture

_MASK_ARRAY = re.compile(rf"{MASK_WORD.pattern}|y|gts|targets?")
_IMAGE_ARRAY = re.compile(r"im(g|age)?s?|x|data|inputs?|cts?|scans?|slices?|volumes?|patches")
_PATIENT_ARRAY = re.compile(r"patients?|subjects?|groups?|ids?")
_VAL_TRAINS = "the data have no part train, so the part val is used for training"


def list_picture_cases(path: str, table: str | None, notes: WarningCollector) -> CaseList:
    """List the pictures that have masks. The arguments are those of `list_cases`.

    A line of the table whose file is an .npz file stands for all pictures in that file.

    Raises:
        DataError: E301, E307, E308, E330, E331, E334, E335
    """
    root = normalise_path(path)
    if is_npz(root):
        listing = list_archive_cases(root, path, notes)
        parts, findings = choose_training_part({case.split for case in listing.cases})
        cases = [replace(one, split=parts.get(one.split, one.split)) for one in listing.cases]
        notes.findings += findings
    else:
        listing = list_cases(path, table, notes)
        cases = []
        for case in listing.cases:
            with notes.skip_on_error("cases", file=case.image):
                cases += expand_archive(case, listing.names_patients, notes)
    if not cases:
        fix = "name the arrays of an .npz file train_images and train_masks"
        raise notes.make_no_usable_data_error("picture with a mask", path, fix)
    return replace(listing, cases=tuple(cases))


def expand_archive(case: Case, is_named: bool, notes: WarningCollector) -> list[Case]:
    """Return a case for each picture in the .npz file of a case, or else the case itself.

    Args:
        is_named: whether the case has a patient, which then overrides those in the file

    Raises:
        DataError: E301, E307, E308, E330, E331
    """
    if not is_npz(case.image):
        return [case]
    archive = list_archive_cases(case.image, case.where, notes)
    cases = []
    for own in archive.cases:
        patient = own.patient if archive.names_patients else f"{case.patient} {own.patient}"
        patient = case.patient if is_named else patient
        split = case.split or own.split
        group = case.split_group
        own = replace(own, site=case.site, undrawn=case.undrawn)
        cases.append(replace(own, patient=patient, split=split, split_group=group))
    return cases


def pair_arrays(shapes: Mapping[str, Shape]) -> dict[str, str]:
    """Map the name of each array of pictures in an .npz file to that of its masks, or to ""."""
    large = [name for name, shape in shapes.items() if sum(n >= MIN_SIDE for n in shape) >= 2]
    masks = _index_arrays(large, _MASK_ARRAY)
    others = [name for name in large if name not in masks.values()]
    images = _index_arrays(others, _IMAGE_ARRAY)
    pairs = dict.fromkeys(images.values() or others, "")
    for part, name in images.items():
        # Labels [N, T] beside images [N, H, W] are no masks.
        if part in masks and len({is_single_picture(shapes[n]) for n in (name, masks[part])}) == 1:
            pairs[name] = masks[part]
    return pairs


def list_array_rows(shapes: Mapping[str, Shape], where: str) -> Iterator[ArrayRow]:
    """Yield the place of each picture in an .npz file whose arrays have these shapes.

    Raises:
        DataError: E331 if the pictures are too many, or differ in number from their masks
    """
    for images, masks in pair_arrays(shapes).items():
        count = shapes[images][0]
        if is_single_picture(shapes[images]):
            yield ArrayRow(images, masks, None)
        elif count > COUNT_CAP or shapes[masks or images][0] != count:
            problem = f"an array has {count:,} pictures, which are too many or not one per mask"
            raise DataError(codes.INVALID_ARRAY_SHAPE, problem, where=where, fix="save it again")
        else:
            yield from (ArrayRow(images, masks, number) for number in range(count))


def _index_arrays(names: Sequence[str], role: re.Pattern[str]) -> dict[tuple[str, ...], str]:
    """Return the names that have a word for `role`, keyed by their other words."""
    index: dict[tuple[str, ...], str] = {}
    for name in sorted(names, key=lambda name: "mask" not in name.lower()):
        words = re.findall(r"[a-z]+|\d+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower())
        if any(map(role.fullmatch, words)):
            rest = (w for w in words if not (role.fullmatch(w) or _IMAGE_ARRAY.fullmatch(w)))
            index.setdefault(tuple(rest), name)
    return index


def list_archive_cases(file: Path, where: str, notes: WarningCollector) -> CaseList:
    """List the pictures of an .npz file that have masks, and record the others in `notes`.

    Raises:
        DataError: E301, E307, E308, E330, E331
    """
    shapes = read_array_shapes(file, where)
    rows = [*list_array_rows(shapes, where)]
    patients = _read_patient_arrays(file, shapes, where)
    names_patients = all(row.images in patients for row in rows if row.masks)
    cases = []
    for number, row in enumerate(rows, 1):
        place = f"{where}: picture {number} of {len(rows)}"
        if not row.masks:
            notes.record_fault("cases", make_missing_mask_error(place), file=file)
            continue
        split = find_matching_word(row.images, SPLIT_WORD)
        patient = f"{row.images}:{row.number}"
        if names_patients:
            patient = patients[row.images][row.number or 0]
        cases.append(Case(place, file, file, patient, split=split, mask_names=("",), row=row))
    return CaseList(tuple(cases), names_patients=names_patients)


def _read_patient_arrays(
    file: Path, shapes: Mapping[str, Shape], where: str
) -> dict[str, list[str]]:
    """Read arrays such as `train_patients`, keyed by the name of the array of their pictures."""
    names = [name for name in shapes if re.search("(?i)patient|subject|group", name)]
    arrays = _index_arrays(names, _PATIENT_ARRAY)
    patients = {}
    for part, images in _index_arrays([*pair_arrays(shapes)], _IMAGE_ARRAY).items():
        if part in arrays and shapes[arrays[part]] == shapes[images][:1]:
            patients[images] = read_array(file, arrays[part], where).astype(str).tolist()
    return patients


def choose_training_part(parts: set[str]) -> tuple[dict[str, str], list[DataWarning]]:
    """Return the given parts that must be renamed so that some cases train, and any warning.

    A part that holds all cases is ignored. Otherwise the part val replaces a missing part train.
    """
    if parts & {"train", ""}:
        return {}, []
    if len(parts) < 2:
        return dict.fromkeys(parts, ""), []
    return {"val": "train"}, [DataWarning(codes.INVALID_MANIFEST, _VAL_TRAINS)]
