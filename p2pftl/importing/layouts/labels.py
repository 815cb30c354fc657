"""Label the images or volumes of a folder, from its tables or from its class folders."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.core.utils.terminal_text import join_names
from p2pftl.data.cells import parse_numbers, parse_value
from p2pftl.data.path_names import list_folders_along_path
from p2pftl.data.tables import copy_columns, list_cells
from p2pftl.importing.columns import make_column_question
from p2pftl.importing.imported_data import ImportedData, format_cell
from p2pftl.importing.layouts.class_folders import MAX_CLASSES, ClassFolders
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


def import_labels(
    reader: TableReader, use: str, tables: Sequence[MatchedTable], by_folder: ClassFolders | None
) -> ImportedData:
    """Import the result of `list_label_tables`, and compare it with any class folders.

    Without such tables, the folders or a column of unknown meaning give the labels.

    Raises:
        DataError: E335 if the tables and the folders disagree, or the labels are hardly classes;
            E333 if the options name labels that are not found
    """
    if not tables:
        return _import_other_labels(reader, use, by_folder)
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
    are_equivalent = len(pairs) == len(names) == len(labels) == len({*names.values()})
    is_chosen = labels <= {*options.classes} or options.table
    if are_equivalent and not is_chosen and (are_numbers or options.classes):
        # The folders say the same as the table, and have better names for the classes.
        better = {label: folder for folder, label in names.items()}
        rows = [{**row, "label": better.get(row["label"], "")} for row in data.rows]
        stated = {name: origin for name, origin in data.stated.items() if name != "label"}
        layout = "in class folders, which a table repeats"
        data = replace(data, rows=rows, layout=layout, stated=stated)
    return data


def _import_other_labels(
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
    if options.has_targets or options.label_columns or (options.labels and not tables):
        problem = "found no table with such labels for the images"
        fix = "name the columns by --label-column and --file-column, or check their names"
        raise DataError(codes.INVALID_LABEL, problem, where=str(folder.root), fix=fix)
    if by_folder and not by_folder.question and not options.table:
        for one in tables:
            if not options.classes and (rivals := _list_rivals_of_folders(reader, one, by_folder)):
                problem = (
                    f"the folders and the table give different classes, in {join_names(rivals)}"
                )
                raise _make_table_question(problem, reader)
        others = sorted({name for one in tables for name in one.other_columns})
        return _import_class_folders(use, by_folder, reader.folder.root, others)
    if tables:
        return import_labels(reader, use, [*map(_use_remaining_column, tables)], None)
    if by_folder:
        fix = (
            "state the paths by --files with {label}, {site} and {patient}, or add labels.csv with"
            " the columns file,label"
        )
        raise DataError(codes.AMBIGUOUS_LAYOUT, by_folder.question, where=str(folder.root), fix=fix)
    # A DICOM series has one label, unless the user lists its files.
    places = {image.parent if reader.is_dicom else image: None for image in folder.images}
    rows = [{"file": format_cell(folder.root, place), "label": ""} for place in places]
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
    table = copy_columns(matched.table, {"label": column})
    named = replace(matched, table=table, sources={**matched.sources, "label": column})
    if not could_be_classes(cells := list_cells(matched.table, column)):
        raise _make_regression_question(named, len({*cells}))
    return named


def could_be_classes(cells: Sequence[str]) -> bool:
    """Return whether the cells of a column have a few values, which recur."""
    return 1 < len({*cells} - {""}) <= min(MAX_CLASSES, len(cells) / 2)


def _list_rivals_of_folders(
    reader: TableReader, matched: MatchedTable, folders: ClassFolders
) -> list[str]:
    """Return the columns of unknown meaning that could be the classes in place of the folders.

    Several such columns are mostly details such as sex and view. They count only if another column
    repeats the folders, which may then be sites or patients.
    """
    places = {path: one for file, one in folders.labels.items() for path in (file, file.parent)}
    rows = [
        (one.label, row)
        for row in reader.read_rows(matched)
        if (one := places.get(reader.folder.root / row.get("file", "")))
    ]
    pairs = {
        name: {(folder, row.get(name)) for folder, row in rows} for name in matched.table.columns
    }
    is_repeated = any(all(folder == cell for folder, cell in own) for own in pairs.values())
    return [
        name
        for name in matched.other_columns
        if (is_repeated or len(matched.other_columns) == 1)
        and len(pairs[name]) > len(dict(pairs[name]))
        and could_be_classes(list_cells(matched.table, name))
    ]


def _import_class_folders(
    use: str, by_folder: ClassFolders, root: Path, columns: Sequence[str]
) -> ImportedData:
    """Import the classes of the folders, and name the tables' `columns` that could replace them."""
    rows = {}
    for image, one in by_folder.labels.items():
        # The slices of a DICOM series share their label, and the headers name the patients.
        folders = dict(list_folders_along_path(image.parent, root)) if use == "dicom" else {}
        cell = format_cell(root, folders.get(one.label, image))
        rows[cell] = {"file": cell, "label": one.label, "site": one.site, "split": one.split}
    other = f", not in the columns {join_names(columns)}; see --label-column" if columns else ""
    return ImportedData(use, root, f"in class folders{other}", [*rows.values()])


def _make_table_question(problem: str, reader: TableReader) -> DataError:
    fix = "answer by --labels FILE, --label-column NAME, or --files with {label}"
    where = str(reader.folder.root)
    return DataError(codes.AMBIGUOUS_LAYOUT, f"{problem}: which is right?", where=where, fix=fix)


def _make_regression_question(matched: MatchedTable, values: int) -> DataError:
    column = matched.sources["label"]
    problem = f"the column {column} has {values:,} different values: are these classes?"
    fix = f"answer by `p2pftl new --label-column {column}` with --task classification or regression"
    return DataError(codes.AMBIGUOUS_LAYOUT, problem, where=matched.table.header_place, fix=fix)
