"""Add the groups in the names of pictures to the description of a data folder."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from pathlib import Path

from p2pftl.core.utils.terminal_text import format_count
from p2pftl.data.npz_file import is_npz
from p2pftl.importing.imported_data import RecognisedData
from p2pftl.importing.layouts.image_folder import is_image
from p2pftl.importing.name_patterns import NameGroups, find_name_groups


def add_name_groups(data: RecognisedData) -> tuple[RecognisedData, str]:
    """Look for groups if the data name no patients, and their origins are picture files.

    Returns:
        The data with the key `group_pattern` and a description of the groups, or `data` and "".
    """
    files = [Path(one.file) for one in data.origins]
    are_pictures = len({*files}) > 1 and all(is_image(file) or is_npz(file) for file in files)
    if data.has_patients or not are_pictures:
        return data, ""
    groups = find_name_groups(data.origins, data.path, data.classes)
    if groups is None:
        return data, ""
    keyed = zip(data.origins, groups.keys, strict=True)
    grouped = replace(
        data,
        keys={**data.keys, "group_pattern": groups.pattern.expression.pattern},
        origins=[replace(one, patient=key) for one, key in keyed],
        patients=len({*groups.keys}),
        has_patients=groups.pattern.unit == "group",
    )
    return grouped, _describe_groups(groups)


def _describe_groups(groups: NameGroups) -> str:
    sizes = Counter(groups.keys).values()
    span = " to ".join(map(str, sorted({min(sizes), max(sizes)})))
    text = f"{format_count(len(sizes), 'group')} of {span} images in names like {groups.example}"
    if groups.pattern.unit == "group":
        text += "; check that the part in [] is the patient (data.group_pattern)"
    else:
        text += "; they stay together, but may not be whole patients (data.group_pattern)"
    if groups.crossing:
        text += f"; the given split divides {groups.crossing:,} of them, and will be corrected"
    return text
