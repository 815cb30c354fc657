"""Other names of a table's standard columns, such as `hospital` for `site`.

A run refuses these names, and `importing.columns` recognises them.
"""

import re
from functools import lru_cache

SPLIT_NAMES = {
    "": "",
    "train": "train",
    "training": "train",
    "test": "test",
    "testing": "test",
    "val": "val",
    "valid": "val",
    "validation": "val",
}
# A later pattern counts only if no column matches an earlier one.
ALIASES = {
    "file": (
        r"(image|img|picture)?(file(name|path)?|path)|(image|img|picture)(name)?",
        r"(image|img)(id|index)",
        "id",
    ),
    "label": (r"(labels?|class|category|diagnosis|diagnose|befund)(name|id|label)?|dx|target",),
    "patient": (r"(pat|patient(en|s)?|subject|participant)(id|nr|no|number|nummer)?|pid|mrn",),
    "site": (r"(site|hospital|clinic|cent(er|re)|institut(e|ion)|klinik|standort)(id|name|code)?",),
    "scanner": (r"scanner(id|name)",),
    "split": (r"(data|sub)?set|part(ition)?|usage|datasplit",),
}


@lru_cache(maxsize=1024)  # it is called for each cell
def simplify_column_name(name: str) -> str:
    """Normalise a column name, so that Patient ID, patient_id and R's Patient.ID are equal."""
    return re.sub(r"[\s._-]", "", name.lower())


def is_alias(name: str, standard: str) -> bool:
    """Return whether a column name is a synonym of a standard one, as `hospital` is of `site`."""
    return any(re.fullmatch(one, simplify_column_name(name)) for one in ALIASES[standard])
