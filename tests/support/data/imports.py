"""Import a data folder as `p2pftl new` does, and read the result."""

import csv
from dataclasses import fields
from pathlib import Path
from typing import Any

from p2pftl.core.plugins.registry import find_policy
from p2pftl.data.sources.volumes import Volumes
from p2pftl.importing.case_files import list_source_keys, name_case_file, write_cases
from p2pftl.importing.options import ImportOptions
from p2pftl.importing.recognition import import_folder
from p2pftl.importing.starter.template import StarterScenario

ACCEPTING = ImportOptions(accept=("left-out",))


def import_source(data: Path | str, options: ImportOptions | None = None, **keys: Any) -> Any:
    """Write the table of a folder beside it, and return a data source with the further `keys`."""
    folder = Path(data).absolute()
    options = options or ImportOptions()
    imported = import_folder(folder, options)
    case_file = name_case_file(imported, folder.with_name(f"{folder.stem}-imported"))
    write_cases(imported, case_file, options)
    kind = find_policy("data", imported.use)
    found = list_source_keys(imported, case_file)
    found |= {key: str(value) for key, value in found.items() if isinstance(value, Path)}
    found |= {key: tuple(value) for key, value in found.items() if isinstance(value, list)}
    assert found.keys() <= {field.name for field in fields(kind)}
    return kind(**found | keys)


def write_folder_table(root: Path) -> str:
    """Write a table beside `root` in which each subfolder holds a volume and its masks."""
    names = sorted(folder.name for folder in root.iterdir() if folder.is_dir())
    table = root.with_name(f"{root.name}-folders.csv")
    table.write_text("file,mask\n" + "".join(f"{name},{name}\n" for name in names))
    return str(table)


def list_patient_folders(root: Path, manifest: str = "", **keys: Any) -> Volumes:
    """Return a source of the present subfolders, even of those that the importer would refuse."""
    return Volumes(str(root), manifest or write_folder_table(root), **keys)


def read_rows(table: Path | str) -> list[dict[str, str]]:
    return [*csv.DictReader(Path(table).read_text("utf-8").splitlines())]


def write_rows(table: Path | str, rows: list[dict[str, str]]) -> None:
    with open(table, "w", encoding="utf-8", newline="") as file:
        writer = csv.DictWriter(file, [*rows[0]])
        writer.writeheader()
        writer.writerows(rows)


def get_detail(starter: StarterScenario, topic: str) -> str:
    """Return all that the summary of `new` says about a topic, such as "left out"."""
    return "\n".join(text for own, text in starter.details if own == topic)
