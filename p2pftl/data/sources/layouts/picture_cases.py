"""List the pictures of a segmentation data set: in folders, in a table or in .npz files."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.archives import explain_unsupported_file, is_folder
from p2pftl.data.files import describe_file_by_position
from p2pftl.data.findings import DataWarning, NotASliceError, SkipReason, WarningCollector
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.npz_file import COUNT_CAP, is_npz, read_array, read_array_shapes
from p2pftl.data.patients import name_patient_by_path
from p2pftl.data.sources.layouts.image_folder import (
    MASK,
    is_image,
    list_parent_folder_names,
    normalise_path,
)
from p2pftl.data.sources.layouts.mask_pairs import name_structure, pair_masks
from p2pftl.data.sources.layouts.names import (
    MASK_WORD,
    SPLIT_WORD,
    find_matching_word,
    find_split_in_path,
    map_names_to_splits,
)
from p2pftl.data.tables import TABLE_SUFFIXES
from p2pftl.data.volumes.cases import (
    NNUNET_FILE,
    Case,
    CaseList,
    list_cases,
    make_missing_mask_error,
)
from p2pftl.data.volumes.geometry import Shape
from p2pftl.data.volumes.pictures import MIN_SIDE, ArrayRow, is_single_picture
from p2pftl.data.volumes.volume_reader import VolumeFiles

_MASK_ARRAY = re.compile(rf"{MASK_WORD.pattern}|y|gts|targets?")
_IMAGE_ARRAY = re.compile(r"im(g|age)?s?|x|data|inputs?|cts?|scans?|slices?|volumes?|patches")
_PATIENT_ARRAY = re.compile(r"patients?|subjects?|groups?|ids?")
_OTHER_FILE = SkipReason(codes.UNREADABLE_IMAGE, "left out: neither pictures nor .npz files")
_VAL_TRAINS = "the data have no part train, so the part val is used for training"


def list_picture_cases(path: str, table: str | None, notes: WarningCollector | None) -> CaseList:
    """List the pictures that have masks. The arguments are those of `list_cases`.

    Raises:
        DataError: E301, E307, E308, E330, E331, E334, E335
    """
    root = normalise_path(path)
    if table or root.suffix.lower() in TABLE_SUFFIXES or is_nnunet_folder(root):
        listing = list_cases(path, table, notes=notes)
        findings = tuple(one for one in listing.findings if one.code != codes.NOT_HOUNSFIELD)
        return replace(listing, cases=tuple(map(_name_masks, listing.cases)), findings=findings)
    notes = notes or WarningCollector()
    if is_npz(root):  # the names of its arrays depend on no patient
        listing = replace(_choose_training_part(_list_archive(root, path, "", notes)), guess="")
    else:
        listing = _choose_training_part(_list_folder(root, path, notes))
    if not listing.cases:
        fix = (
            "use images/NAME.png with masks/NAME.png, NAME.png with NAME_mask.png, a table"
            " image,mask, or the arrays train_images and train_masks"
        )
        raise notes.make_no_usable_data_error("picture with a mask", path, fix)
    return listing


def list_pictures_to_segment(path: Path, notes: WarningCollector) -> list[VolumeFiles]:
    """List the pictures in a folder or file, and count the masks and other files in `notes`."""
    root = normalise_path(path)
    files = list_table_paths(str(root)) if is_folder(root) else [root]
    folders = list_parent_folder_names(root, filter(is_image, files))
    wanted = pair_masks(folders, str(path)).masks or folders
    notes.totals["files"] += len(files)
    pictures = []
    for number, file in enumerate(files, 1):
        where = describe_file_by_position(path, number, len(files))
        if file in wanted:
            pictures.append(VolumeFiles(where, file))
        elif is_npz(file):
            with notes.skip_on_error("files"):
                rows = list_array_rows(read_array_shapes(file, where), where)
                pictures += [VolumeFiles(where, file, row=row) for row in rows]
        else:
            reason = MASK if is_image(file) else _OTHER_FILE
            notes.reasons["files"] += explain_unsupported_file(file, reason)
    return pictures


def is_nnunet_folder(root: Path) -> bool:
    """Return whether a folder has the layout of nnU-Net."""
    return (root / NNUNET_FILE).is_file() and (root / "imagesTr").is_dir()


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


def _list_archive(file: Path, where: str, name: str, notes: WarningCollector) -> CaseList:
    """List the rows of an .npz file, whose path in the data folder is `name`."""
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
        split = split or find_split_in_path(Path(name.removesuffix(file.suffix)).parts)
        patient = f"{name}:{row.images}:{row.number}"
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


def _list_folder(root: Path, where: str, notes: WarningCollector) -> CaseList:
    """List the picture files and the rows of the .npz files in a folder or zip file."""
    files = list_table_paths(str(root))
    places = {f: describe_file_by_position(where, k, len(files)) for k, f in enumerate(files, 1)}
    listing = _pair_files(root, places, where, notes)
    archives = []
    for file in filter(is_npz, files):
        with notes.skip_on_error("cases", file=file):
            name = name_patient_by_path(file, str(root))
            archives.append(_list_archive(file, places[file], name, notes))
    parts = [part for part in (listing, *archives) if part.cases]
    are_named = {part.names_patients for part in parts}
    return replace(
        listing,
        cases=tuple(case for part in parts for case in part.cases),
        names_patients=are_named == {True},
        guess="only some files name their patients" if len(are_named) > 1 else listing.guess,
    )


def _pair_files(
    root: Path, places: Mapping[Path, str], where: str, notes: WarningCollector
) -> CaseList:
    """Pair the picture files among the keys of `places`, and record those that stay single."""
    folders = list_parent_folder_names(root, filter(is_image, places))
    pairs = pair_masks(folders, where)
    splits = map_names_to_splits({name for file in pairs.masks for name in folders[file]})
    guess = "a mask fits several pictures" if pairs.had_choice else ""
    cases = []
    for image, masks in pairs.masks.items():
        if not masks:
            notes.record_fault("cases", make_missing_mask_error(places[image]), file=image)
            continue
        split = next(filter(None, map(splits.get, reversed(folders[image]))), "")
        if split != find_split_in_path(folders[image]):
            guess = "the folders are not simply called train, val and test"
        first, *more = masks
        case = Case(places[image], image, first, name_patient_by_path(image, str(root)), "", split)
        cases.append(replace(case, more_masks=(*more,), mask_names=(*masks.values(),)))
    for mask in pairs.orphans:
        error = NotASliceError(codes.MISSING_MASK, "the mask has no image", where=places[mask])
        notes.record_fault("cases", error, file=mask)
    return CaseList(tuple(cases), guess=guess)


def _name_masks(case: Case) -> Case:
    names = (name_structure(str(mask.with_suffix("")), str(case.image)) for mask in case.masks)
    return replace(case, mask_names=tuple(names))


def _choose_training_part(listing: CaseList) -> CaseList:
    """Train on the part val if there is no part train, and ignore a part that holds all cases."""
    parts = {case.split for case in listing.cases}
    if parts & {"train", ""}:
        return listing
    if len(parts) < 2:
        cases = [replace(case, split="") for case in listing.cases]
        return replace(listing, cases=(*cases,), guess="the data have no part train")
    cases = [replace(case, split=case.split.replace("val", "train")) for case in listing.cases]
    findings = (*listing.findings, DataWarning(codes.INVALID_MANIFEST, _VAL_TRAINS))
    return replace(listing, cases=(*cases,), findings=findings, guess=_VAL_TRAINS)
