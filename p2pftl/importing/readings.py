"""List the options of other ways to read a data folder. `questions` tries which of them work."""

import os
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from p2pftl.core.errors import DataError
from p2pftl.data.archives import is_folder
from p2pftl.data.grouping import group_by
from p2pftl.data.import_record import is_imported
from p2pftl.data.manifest import list_table_paths
from p2pftl.data.path_names import SITE_WORD, SPLIT_WORD, find_matching_word, is_image
from p2pftl.data.plain_layouts import MAX_TABLES
from p2pftl.data.tables import Table, list_cells
from p2pftl.data.volumes.formats import is_volume_file
from p2pftl.importing.imported_data import format_cell
from p2pftl.importing.layouts.generalisation import FieldValues, generalise_paths
from p2pftl.importing.layouts.label_tables import read_tables
from p2pftl.importing.layouts.labels import could_be_classes
from p2pftl.importing.layouts.lesion_tables import find_lesion_columns
from p2pftl.importing.layouts.masks import find_masks
from p2pftl.importing.layouts.numbering import NumberingError
from p2pftl.importing.layouts.templates import match_paths
from p2pftl.importing.options import ImportOptions, Task

MAX_COLUMNS = 4  # of one table, which are each tried as the labels
MAX_MASK_GROUPS = 4
_TASKS: tuple[Task, ...] = ("classification", "segmentation", "detection")
_FIELD = re.compile(r"\{(id\d*|patient)(?=[,}])")

type _Pairs = Mapping[Path, Sequence[Path]]
"""The masks of each image."""


def list_readings(
    folder: Path, options: ImportOptions, error: DataError | None = None
) -> Iterator[ImportOptions]:
    """Yield the options with one more statement each, which may answer the question `error`."""
    root = Path(os.path.abspath(folder.expanduser()))
    if not is_folder(root):
        return
    files = list_table_paths(root)
    if isinstance(error, NumberingError):
        yield from _list_shifts(root, _pair_images(files), options, error)
        return
    if not options.labels:
        yield from _list_table_readings(files, options)
    elif options.table and not options.label_columns:
        yield from _list_column_readings(read_tables([], options.table)[0], options)
    if not (options.task or options.masks):
        yield from (replace(options, task=task) for task in _TASKS)
    if not (options.labels or options.label_columns):
        pairs = _pair_images(files)
        yield from _list_mask_templates(root, pairs, options)
        if not options.files and options.task in (None, "classification"):
            yield from (replace(options, files=one) for one in _list_class_templates(root, pairs))


def list_mask_readings(root: Path, options: ImportOptions) -> Iterator[ImportOptions]:
    """Yield the options that use only one kind of mask each."""
    return _list_mask_templates(root, _pair_images(list_table_paths(root)), options)


def _pair_images(files: Sequence[Path]) -> _Pairs:
    """Pair the pictures, or the volume files if those are more, with their masks."""
    kinds = ([*filter(is_image, files)], [*filter(is_volume_file, files)])
    return find_masks(max(kinds, key=len)).images


def _list_table_readings(files: Sequence[Path], options: ImportOptions) -> Iterator[ImportOptions]:
    options = replace(options, files=options.files and options.files.replace("{label}", "*"))
    with suppress(DataError):
        for table in read_tables(files, None):
            named = replace(options, labels=Path(table.name))
            yield named
            if not ("label" in table.columns or options.label_columns):
                yield from _list_column_readings(table, named)
    documents = [file for file in files if file.suffix.lower() == ".json" and not is_imported(file)]
    if len(documents) <= MAX_TABLES:
        yield from (replace(options, labels=file) for file in documents)


def _list_column_readings(table: Table, options: ImportOptions) -> Iterator[ImportOptions]:
    known = ("", "patient", "site", "split", *find_lesion_columns(table))
    others = [name for name in table.columns if name not in known]
    columns = [name for name in others if could_be_classes(list_cells(table, name))]
    return (replace(options, label_columns=(name,)) for name in columns[:MAX_COLUMNS])


def _list_mask_templates(
    root: Path, pairs: _Pairs, options: ImportOptions
) -> Iterator[ImportOptions]:
    """Yield templates for each kind of mask, such as those in one folder or with one ending."""
    images = [image for image, masks in pairs.items() if masks]
    values: FieldValues = {}
    if options.files:
        fields = match_paths(options.files, root, images, "--files")
        images = [*fields]
        names = next(iter(fields.values()), {})
        values = {name: [own[name] for own in fields.values()] for name in names}
    if not images or not options.allows("segmentation"):
        return
    cells = [format_cell(root, image) for image in images]
    if not options.files:
        values = _find_level_fields(cells)
    files = options.files or generalise_paths(cells, values, is_mask=False)
    masks = [
        (k, format_cell(root, mask)) for k, image in enumerate(images) for mask in pairs[image]
    ]
    groups = group_by(
        masks, lambda pair: (*(_count_words(pair[1]) - _count_words(cells[pair[0]])),)
    )
    for own in sorted(groups.values(), key=len, reverse=True)[:MAX_MASK_GROUPS]:
        if own[1:]:  # the template of a single path could name a patient
            of_masks: FieldValues = {name: [one[k] for k, _ in own] for name, one in values.items()}
            template = generalise_paths([mask for _, mask in own], of_masks, is_mask=True)
            yield replace(options, files=files, masks=template)


def _count_words(path: str) -> Counter[str]:
    return Counter(word.lstrip("0") for word in re.findall(r"[^\W\d_]+|\d+", path))


def _list_class_templates(root: Path, pairs: _Pairs) -> Iterator[str]:
    """Yield a template for each level of folders that could name the classes."""
    by_depth = group_by((format_cell(root, image) for image in pairs), lambda cell: cell.count("/"))
    cells = max(by_depth.values(), key=len, default=[])
    known = _find_level_fields(cells)
    for names in _list_levels(cells):
        if 1 < len({*names}) <= len(names) / 2 and names not in known.values():
            yield generalise_paths(cells, {**known, "label": names}, is_mask=False)


def _list_levels(cells: Sequence[str]) -> list[list[str]]:
    return [[*names] for names in zip(*(cell.split("/")[:-1] for cell in cells), strict=False)]


def _find_level_fields(cells: Sequence[str]) -> FieldValues:
    """Return the names of the folders that are the splits or the sites."""
    return {
        field: names
        for names in _list_levels(cells)
        for field, word in (("split", SPLIT_WORD), ("site", SITE_WORD))
        if len({*names}) > 1 and all(find_matching_word(name, word) for name in {*names})
    }


def _list_shifts(
    root: Path, pairs: _Pairs, options: ImportOptions, error: NumberingError
) -> Iterator[ImportOptions]:
    """Yield templates that state how the numbers differ, and last that they are equal."""
    if error.column and options.files:
        bases = [options]
    elif error.column:
        cells = [format_cell(root, image) for image in pairs]
        files = generalise_paths(cells, _find_level_fields(cells), is_mask=False) if cells else None
        bases = [replace(options, files=files, file_column=error.column)]
    else:
        bases = [options] if options.masks else [*_list_mask_templates(root, pairs, options)]
    for base in bases:
        template = (base.files if error.column else base.masks) or ""
        for shift in (*error.shifts, 0):
            for field in _FIELD.finditer(template):
                text = f"{template[: field.end()]}{shift:+}{template[field.end() :]}"
                yield replace(base, files=text) if error.column else replace(base, masks=text)
