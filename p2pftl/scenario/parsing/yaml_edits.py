"""Change a key of a YAML text, and keep its comments and its layout."""

import json
import re
from typing import Any

import yaml


def set_key(text: str, key_path: tuple[str, ...], key: str, value: object) -> str:
    """Set a key of a mapping in YAML text, or remove the key if `value` is None."""
    node: Any = yaml.compose(text, yaml.BaseLoader)
    for parent in key_path:
        node = next(child for name, child in node.value if name.value == parent)
    entry = f"{key}: {json.dumps(value, ensure_ascii=False)}"
    for name, child in node.value:
        if name.value == key:
            before = text[: name.start_mark.index]
            after = text[child.end_mark.index :]
            if value is not None:
                return f"{before}{entry}{after}"
            if node.flow_style:
                return before + re.sub(r"\A\s*,\s*", "", after)
            return before.rstrip(" ") + after.partition("\n")[2]
    # A new key goes before the second one, which keeps `use` first.
    mark = node.value[min(1, len(node.value) - 1)][0].start_mark
    separator = ", " if node.flow_style else "\n" + " " * mark.column
    return f"{text[: mark.index]}{entry}{separator}{text[mark.index :]}"
