"""Lists of volumes and their masks: folders of patients, nnU-Net's folders, and tables."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pftl import codes
from p2pftl.data.archives import find_archive
from p2pftl.data.files import (
    check_regular_file,
    list_files,
    natural_sort_key,
    translate_os_error,
)
from p2pftl.data.findings import Finding
from p2pftl.data.manifest import TEXT_CAP, parse_split, resolve_cell_path
from p2pftl.data.tables import read_table
from p2pftl.errors import DataError

TABLE_COLUMNS = "image,mask[,patient][,site][,split][,structures]"
NNUNET_FILE = "dataset.json"
NNUNET_CAP = 64 * 2**20  # bytes
_CT_NAME = re.compile(r"(?i)(?<![a-z])(cb|ce|nc)?ct(a|res)?(?![a-z])")  # not SPECT or nonCT
_CHANNEL = re.compile(r"_(\d{4})(?=\.nii(\.gz)?$)")


@dataclass(frozen=True)
class Case:
    """One volume and its masks.

    Attributes:
        where: description of the case, for error messages
        image: NIfTI file, or folder of a DICOM series
        mask: file, or folder of files; the folder of `image` if it holds both
        site: name of the site, "" if unknown
        split: "train", "val", "test" or ""
        structures: names of the structures that count; empty for all that the masks have
        channel: which volume of a 4-D `image` is the CT, None if it has only one
    """

    where: str
    image: Path = field(repr=False)
    mask: Path = field(repr=False)
    patient: str = field(repr=False)
    site: str = ""
    split: str = ""
    structures: tuple[str, ...] = ()
    channel: int | None = None


@dataclass(frozen=True)
class CaseList:
    """The cases of a data set.

    Attributes:
        labels: name -> number in the masks, empty if the data set does not name its labels
        findings: what was guessed in reading the table
        names_patients: whether a table says which patient each case is of
        complete: whether every structure was looked for in every case, so that none is unknown
    """

    cases: tuple[Case, ...]
    labels: Mapping[str, int] = field(default_factory=dict)
    findings: tuple[Finding, ...] = ()
    names_patients: bool = False
    complete: bool = False


def list_cases(path: str, table: str | None) -> CaseList:
    """List the cases of a data set without opening volumes.

    Args:
        path: folder of the files, or a table
        table: CSV table whose files are relative to `path`, None for none

    Raises:
        DataError: E301, E307, E308, E330, E334
    """
    root = Path(path).expanduser()
    if table:
        return _read_cases_table(table, root)
    if root.is_file():
        return _read_cases_table(path, root.parent)
    if (root / NNUNET_FILE).is_file():
        return _list_nnunet_cases(path, root)
    files = list_files(path)
    folders = sorted(
        {f.relative_to(root).parts[0] for f in files if f.parent != root or find_archive(f)},
        key=natural_sort_key,
    )
    if not folders:
        raise DataError(
            codes.DATA_NOT_FOUND,
            "holds no folders of patients",
            where=path,
            fix=f"make a folder for each patient, or a table {TABLE_COLUMNS}",
        )
    return CaseList(
        tuple(
            Case(
                f"{path}: folder {number} of {len(folders)} (sorted by name)",
                root / name,
                root / name,
                name,
            )
            for number, name in enumerate(folders, 1)
        )
    )


def _read_cases_table(table: str, root: Path) -> CaseList:
    cases = []
    images: dict[Path, str] = {}
    content = read_table(table)
    content.require_columns(("image", "mask"), TABLE_COLUMNS)
    for number, cells in content.lines:
        where = f"{table}:{number}"
        image, mask = (resolve_cell_path(cells[key], root, where) for key in ("image", "mask"))
        if image in images:
            problem = f"this image is already in line {images[image]}"
            raise DataError(
                codes.INVALID_MANIFEST, problem, where=where, fix="keep one of the lines"
            )
        images[image] = str(number)
        patient, site = cells.get("patient", ""), cells.get("site", "")
        if max(len(patient), len(site)) > TEXT_CAP:
            problem = f"patient or site has more than {TEXT_CAP} characters"
            raise DataError(codes.INVALID_MANIFEST, problem, where=where)
        split = parse_split(cells.get("split", ""), where)
        names = [name.strip() for name in cells.get("structures", "").split(";")]
        structures = tuple(name for name in names if name)
        patient = patient or f"image {number}"
        cases.append(Case(where, image, mask, patient, site, split, structures))
    if not cases:
        raise DataError(
            codes.INVALID_MANIFEST, "has no images", where=table, fix="add lines below image,mask"
        )
    findings = *content.findings, *content.check_patient_column()
    names_patients = any(cells.get("patient") for _, cells in content.lines)
    return CaseList(tuple(cases), {}, findings, names_patients)


def _list_nnunet_cases(path: str, root: Path) -> CaseList:
    """List imagesTr and labelsTr, and imagesTs and labelsTs as test set if both exist.

    Only the CT channel is read: a file of its own, or in the Medical Segmentation Decathlon a part
    of a 4-D file.
    """
    labels = _read_nnunet_labels(root / NNUNET_FILE, f"{path}: {NNUNET_FILE}")
    channel, findings = _find_ct_channel(root / NNUNET_FILE, f"{path}: {NNUNET_FILE}")
    cases = []
    for images, masks, split in (("imagesTr", "labelsTr", ""), ("imagesTs", "labelsTs", "test")):
        if split and not (root / masks).is_dir():
            continue
        # a case that has only other channels stays, so that it is refused and not overlooked
        ending = f"_{channel or 0:04d}"
        files = {f.with_name(_CHANNEL.sub(ending, f.name)): 0 for f in list_files(root / images)}
        for number, file in enumerate(files, 1):
            where = f"{path}/{images}: CT of case {number} of {len(files)} (sorted by name)"
            name = _CHANNEL.sub("", file.name)
            part = channel if name == file.name else None
            cases.append(Case(where, file, root / masks / name, name, split=split, channel=part))
    if not cases:
        raise DataError(codes.DATA_NOT_FOUND, "imagesTr holds no images", where=path)
    return CaseList(tuple(cases), labels, findings)


def _find_ct_channel(file: Path, where: str) -> tuple[int | None, tuple[Finding, ...]]:
    """Return the number of the CT among several channels or else None, and what is in doubt.

    Args:
        file: a dataset.json that is known to be valid JSON

    Raises:
        DataError: E334 if there are several channels, and none is a CT
    """
    content = json.loads(file.read_bytes())
    names = content.get("channel_names") or content.get("modality") or {0: "CT"}
    if not isinstance(names, dict) or not all(str(number).isdecimal() for number in names):
        fix = 'write "channel_names": {"0": "CT"}'
        raise DataError(codes.INVALID_MANIFEST, "its channels are no numbers", where=where, fix=fix)
    texts = {int(number): str(name) for number, name in names.items()}
    found = [number for number in sorted(texts) if _CT_NAME.search(texts[number])]
    found.sort(key=lambda number: texts[number].upper() != "CT")  # before "PET of PET/CT"
    if len(names) == 1:
        doubt = Finding(codes.NOT_HOUNSFIELD, f"the channel in {NNUNET_FILE} is not called CT")
        return None, () if found else (doubt,)
    if not found:
        problem, fix = f"none of its {len(names)} channels is called CT", "give that name to the CT"
        raise DataError(codes.INVALID_MANIFEST, problem, where=where, fix=fix)
    problem = f"of {len(names)} channels in {NNUNET_FILE} only the CT in {found[0]} is read"
    return found[0], (Finding(codes.NOT_A_CT_SLICE, problem),)


def _read_nnunet_labels(file: Path, where: str) -> dict[str, int]:
    """Return name -> number of the labels but background; nnU-Net 1 has them the other way round.

    Raises:
        DataError: E334 if the file is damaged, or has regions or an ignore label
    """
    problem: DataError | None = None
    fault = "is not nnU-Net's list of labels"
    try:
        if check_regular_file(file, where) > NNUNET_CAP:
            raise ValueError
        labels = json.loads(file.read_bytes())["labels"]
        if all(isinstance(name, str) for name in labels.values()):
            labels = {name: int(number) for number, name in labels.items()}
        has_numbers = all(type(n) is int and 0 <= n <= 255 for n in labels.values())
        if has_numbers and "ignore" not in labels:
            return {name: number for name, number in labels.items() if number}
        fault = "has regions or an ignore label, which cannot be read"
    except OSError as failure:
        problem = translate_os_error(failure, where)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError):
        pass
    # raised outside `except`, so that no file name is chained to it
    raise problem or DataError(
        codes.INVALID_MANIFEST, fault, where=where, fix="give one number per structure"
    )
