"""Label the images or volumes of a folder, from its tables or from its class folders."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import parse_numbers, parse_value
from p2pftl.data.findings import DataWarning
from p2pftl.data.import_record import list_unlisted_files
from p2pftl.data.path_names import list_folders_along_path
from p2pftl.data.sources.table_patients import ids_restart_at_sites
from p2pftl.importing.columns import list_cells, make_column_question
from p2pftl.importing.imported_data import ImportedData, Row, format_cell
from p2pftl.importing.layouts.class_folders import MAX_CLASSES, ClassFolders
from p2pftl.importing.layouts.image_folder import ImageFolder
from p2pftl.importing.layouts.label_tables import MatchedTable, TableReader
from p2pftl.importing.options import ImportOptions

_LIST_SEPARATOR = "|"


def list_label_tables(reader: TableReader) -> list[MatchedTable]:
    """Return the tables that clearly hold the labels, or the targets that the options ask for."""
    options = reader.options
    tables = reader.candidates
    if options.has_targets:
        return [one for one in tables if _list_targets(one, options)]
    if options.label_columns:
        return [one for one in tables if one.sources.get("label") == options.columns.get("label")]
    tables = [*map(_merge_one_hot_columns, tables)]
    return [one for one in tables if "label" in one.sources and any(list_cells(one.table, "label"))]


def import_label_tables(
    reader: TableReader, use: str, tables: Sequence[MatchedTable], by_folder: ClassFolders | None
) -> ImportedData:
    """Import the result of `list_label_tables`, and compare it with any class folders.

    Raises:
        DataError: E335 if the tables and the folders disagree, or the labels are hardly classes
    """
    options = reader.options
    data = reader.import_tables(use, tables)
    if options.has_targets:
        return _set_targets(data, _list_targets(tables[0], options))
    labels = {row["label"] for row in data.rows} - {""}
    if not options.task and any(_LIST_SEPARATOR in label for label in labels):
        problem = f"some labels contain {_LIST_SEPARATOR}: are these lists of findings?"
        fix = f"answer by `p2pftl new --label-column '{tables[0].sources['label']}'` with --task"
        fix += " multilabel or classification"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=tables[0].table.name, fix=fix)
    are_numbers = len(parse_numbers(labels)) == len(labels)
    if are_numbers and len(labels) > MAX_CLASSES and not options.task:
        raise _make_regression_question(tables[0], len(labels))
    root = data.path
    folders = {file: one.label for file, one in by_folder.labels.items()} if by_folder else {}
    pairs = Counter(
        (folders[root / row["file"]], row["label"])
        for row in data.rows
        if row["label"] and root / row.get("file", "") in folders
    )
    differing = sum(count for (folder, label), count in pairs.items() if folder != label)
    if differing and labels <= {*folders.values()} and not options.table:
        problem = f"a table and the class folders disagree on {differing} of {pairs.total()} images"
        raise _make_table_question(problem, reader)
    names = dict(pairs.keys())
    if not len(pairs) == len(names) == len(labels) == len({*names.values()}):
        names = {}
    elif not (labels <= {*options.classes} or options.table) and (are_numbers or options.classes):
        # The folders say the same as the table, and have better names for the classes.
        better = {label: folder for folder, label in names.items()}
        rows = [{**row, "label": better.get(row["label"], "")} for row in data.rows]
        data = replace(data, rows=rows, layout="in class folders, which a table repeats")
        names = {folder: folder for folder in names}
    listed = {root / row.get("file", "") for row in data.rows}
    spare_rows = [
        {"file": format_cell(root, image), "label": names.get(folders.get(image, ""), "")}
        for image in list_unlisted_files([*reader.folder.images], listed)
    ]
    return replace(data, spare_rows=spare_rows)


def import_other_labels(
    reader: TableReader, use: str, by_folder: ClassFolders | None
) -> ImportedData:
    """Label the images by their folders, or else by a table's column of unknown meaning.

    Without either, the rows have empty labels for the user to fill.

    Raises:
        DataError: E335 if the labels could be in several places, E333 if the options name none
    """
    options = reader.options
    folder = reader.folder
    tables = [one for one in reader.candidates if one.other_columns and "mask" not in one.sources]
    if options.folders and not by_folder:
        problem = f"no images lie in {options.folders} folders"
        raise DataError(codes.INVALID_LABEL, problem, where=str(folder.root), fix="check --folders")
    if options.has_targets or options.label_columns or (options.labels and not tables):
        problem = "found no table with such labels for the images"
        fix = "name the columns by --label-column and --file-column, or check their names"
        raise DataError(codes.INVALID_LABEL, problem, where=str(folder.root), fix=fix)
    if by_folder and not by_folder.question and not options.table:
        for one in tables:
            if not options.classes and _contradicts_folders(reader, one, by_folder):
                problem = (
                    f"the column {one.other_columns[0]} and the folders give different classes"
                )
                raise _make_table_question(problem, reader)
        return _import_class_folders(use, by_folder, reader)
    if tables:
        return import_label_tables(reader, use, [*map(_use_remaining_column, tables)], None)
    if by_folder:
        fix = (
            "answer by `p2pftl new --folders LEVELS`, such as class, scanner/class or"
            " patient/class, or add labels.csv with the columns file,label"
        )
        raise DataError(codes.AMBIGUOUS_LAYOUT, by_folder.question, where=str(folder.root), fix=fix)
    # A DICOM series has one label, unless the user lists its files.
    places = {image.parent if reader.is_dicom else image: None for image in folder.images}
    rows = [{"file": format_cell(folder.root, place), "label": ""} for place in places]
    if not rows:
        problem = "all images are named like masks"
        fix = "rename the images' folder, or pair them in a table with the columns file,mask"
        raise DataError(codes.AMBIGUOUS_LAYOUT, problem, where=str(folder.root), fix=fix)
    return ImportedData(use, folder.root, "without labels", rows)


def _set_targets(data: ImportedData, targets: list[str]) -> ImportedData:
    """Declare the targets. A column of lists such as "Mass|Effusion" gives one for each finding."""
    column = targets[0].lower()
    lists = [{*map(str.strip, row[column].split(_LIST_SEPARATOR))} - {""} for row in data.rows]
    if targets[1:] or max(map(len, lists)) < 2:
        return replace(data, keys={"targets": targets})
    findings = sorted(set[str]().union(*lists))
    rows = [
        {name: cell for name, cell in row.items() if name != column}
        | {finding.lower(): str(int(finding in own)) if own else "" for finding in findings}
        for row, own in zip(data.rows, lists, strict=True)
    ]
    return replace(data, rows=rows, keys={"targets": findings})


def _list_targets(matched: MatchedTable, options: ImportOptions) -> list[str]:
    """Return the table's columns of targets, or [] if it lacks those that the options name.

    Raises:
        DataError: E335 if a regression could have several targets
    """
    table = matched.table
    if options.label_columns:
        has_all = all(name.lower() in table.columns for name in options.label_columns)
        return [*options.label_columns] if has_all else []
    values = {
        name: {*map(parse_value, filter(None, list_cells(table, name)))}
        for name in ("label", *matched.other_columns)
        if name in table.columns
    }
    if options.task == "multilabel":
        # A finding must not be dropped because some cases mark it as uncertain by -1.
        return [name for name, own in values.items() if len(own) > 1 and own <= {-1, 0, 1}]
    names = [name for name, own in values.items() if {*map(type, own)} == {float} and own - {0, 1}]
    if names[1:] and "label" not in names:
        raise make_column_question(table, "label", names)
    return names[:1]


def _merge_one_hot_columns(matched: MatchedTable) -> MatchedTable:
    """Add a column `label` if the table has a 0/1 column for each class, as that of ISIC does."""
    classes = matched.other_columns
    if "label" in matched.sources or len(classes) < 2:
        return matched
    lines = []
    for number, cells in matched.table.lines:
        marked = [column for column in classes if parse_value(cells[column]) != 0]
        if len(marked) != 1 or parse_value(cells[marked[0]]) != 1:
            return matched
        lines.append((number, cells | {"label": marked[0]}))
    columns = [name for name in matched.table.columns if name not in classes]
    table = replace(matched.table, columns=(*columns, "label"), lines=tuple(lines))
    return replace(matched, table=table, sources={**matched.sources, "label": "for each class"})


def _use_remaining_column(matched: MatchedTable) -> MatchedTable:
    """Take a table's only column of unknown meaning for the label, or raise E335."""
    column, *others = matched.other_columns
    if others:
        error = make_column_question(matched.table, "label", matched.other_columns)
        error.fix += "; for several columns of 0 and 1, add --task multilabel"
        raise error
    named = matched.name_column("label", column)
    if not _could_be_classes(cells := list_cells(matched.table, column)):
        raise _make_regression_question(named, len({*cells}))
    return named


def _could_be_classes(cells: Sequence[str]) -> bool:
    return 1 < len({*cells} - {""}) <= min(MAX_CLASSES, len(cells) / 2)


def _contradicts_folders(reader: TableReader, matched: MatchedTable, folders: ClassFolders) -> bool:
    """Return whether a table's only column of unknown meaning differs from the folders."""
    column, *others = matched.other_columns
    if others or matched.id_column != "file":
        return False
    labelled = (
        (folders.labels.get(reader.folder.root / r["file"]), r) for r in reader.read_rows(matched)
    )
    pairs = {(one.label, row[column]) for one, row in labelled if one}
    return _could_be_classes(list_cells(matched.table, column)) and len(pairs) > len(dict(pairs))


def _import_class_folders(use: str, by_folder: ClassFolders, reader: TableReader) -> ImportedData:
    folder = reader.folder
    layout = "in class folders"
    if by_folder.levels != "class":
        layout += f", read as {by_folder.levels}"
    places = [*{(one.scanner, one.patient, one.split) for one in by_folder.labels.values()}]
    ids_restart = ids_restart_at_sites([p[1] for p in places], [p[2] for p in places])
    rows = {row["file"]: row for row in _list_folder_rows(use, by_folder, folder, ids_restart)}
    splits = Counter((scanner, patient) for scanner, patient, _ in places if patient)
    shared = sum(n > 1 and (ids_restart or one.isdecimal()) for (_, one), n in splits.items())
    problem = (
        "occur in several splits, and count as different patients; if they are the same people,"
        " scores are optimistic until you give --patient-pattern"
    )
    warning = DataWarning(codes.PATIENT_IDENTITY, problem, shared, len(splits), "patient folders")
    return ImportedData(
        use,
        folder.root,
        layout,
        [*rows.values()],
        patient_origin="from their folders" if splits and use != "dicom" else "",
        notes=[warning] if shared and not reader.options.patient_pattern else [],
    )


def _list_folder_rows(
    use: str, by_folder: ClassFolders, folder: ImageFolder, ids_restart: bool
) -> Iterator[Row]:
    """Yield the row of each image, or that of the folder with which the image shares its label.

    Args:
        ids_restart: whether each split numbers its patients from the start
    """
    has_folder_rows = by_folder.levels.endswith("patient")
    for image, one in by_folder.labels.items():
        row = {"label": one.label, "scanner": one.scanner, "split": one.split}
        path = image
        if use == "dicom":  # the headers name the patients
            path = dict(list_folders_along_path(image.parent, folder.root))[one.label]
        elif one.patient:
            # Plain numbers start anew in each class. Any other name is one person in all classes.
            scope = one.label if has_folder_rows and one.patient.isdecimal() else ""
            part = one.split if ids_restart or one.patient.isdecimal() else ""
            row["patient"] = "/".join(filter(None, (one.scanner, part, scope, one.patient)))
            if has_folder_rows and use == "images":
                path = dict(list_folders_along_path(image.parent, folder.root))[one.patient]
        yield {"file": format_cell(folder.root, path), **row}


def _make_table_question(problem: str, reader: TableReader) -> DataError:
    fix = "answer by `p2pftl new` with --labels FILE or --folders class"
    where = str(reader.folder.root)
    return DataError(codes.AMBIGUOUS_LAYOUT, f"{problem}: which is right?", where=where, fix=fix)


def _make_regression_question(matched: MatchedTable, values: int) -> DataError:
    column = matched.sources["label"]
    problem = f"the column {column} has {values:,} different values: are these classes?"
    fix = f"answer by `p2pftl new --label-column {column}` with --task classification or regression"
    return DataError(codes.AMBIGUOUS_LAYOUT, problem, where=f"{matched.table.name}:1", fix=fix)
