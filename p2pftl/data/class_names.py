"""Unify the spellings of class names across sites, and number the classes."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import combinations

from p2pftl.core import codes
from p2pftl.core.errors import DataError
from p2pftl.data.cells import (
    normalize_category,
)
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import DataWarning, SkipReason, summarize_skip_reasons
from p2pftl.data.grouping import collect_values

MIN_LIKENESS = 0.8  # difflib similarity of two words; "tumor" and "tumour" score 0.91
MAX_COMPARED_CLASSES = 200
_OPPOSITES = ({"hypo", "hype"}, {"micr", "macr"})


def unify_spellings(
    names: Sequence[str], sites: Sequence[str], order: Sequence[str] | None, unit: str
) -> tuple[list[str], tuple[DataWarning, ...]]:
    """Merge class labels that differ only in letter case, spaces or hyphens.

    Labels that differ slightly more remain separate classes, with a warning.

    Args:
        sites: site or scanner of each image, "" if unknown
        order: the names to prefer; None prefers the most frequent spelling
        unit: plural noun for the images, used in warnings

    Returns:
        The class name of each image, and warnings about renamed or possibly misspelt labels.
    """
    counts = Counter(names)
    preferred: dict[str, str] = {}
    for name in (*(order or ()), *sorted(counts, key=lambda n: (-counts[n], n.swapcase()))):
        preferred.setdefault(simplify_spelling(name), name)
    unified = [n if n in (order or ()) else preferred[simplify_spelling(n)] for n in names]
    reasons = [
        SkipReason(
            codes.INVALID_LABEL, f"relabelled: {old} is treated as another spelling of {new}"
        )
        for old, new in zip(names, unified, strict=True)
        if old != new
    ]
    return unified, (
        *summarize_skip_reasons(reasons, len(names), unit),
        *_find_near_names(unified, sites),
    )


def simplify_spelling(name: str) -> str:
    """Normalise a class name, so that its different spellings compare equal.

    Meaningful separators are kept: HER2- differs from HER2, 1-2 from 12, and I-II from III.
    The labels 1, 1.0 and TRUE are equal.
    """
    return re.sub(
        r"(?<![\divx]) | (?![\divx])", "", " ".join(_split_words(normalize_category(name)))
    )


def encode_class_labels(
    names: Sequence[str],
    order: Sequence[str] | None,
    root: str,
    at_site: bool = False,
) -> tuple[tuple[str, ...], list[int]]:
    """Return the class names and the class number of each image.

    Args:
        order: class names in label order, including all `names`. None for natural order
        root: description of the data set, for error messages
        at_site: whether these are the images of one site only, which may all have one class

    Raises:
        DataError: E302 for fewer than two classes
    """
    classes = tuple(order) if order else tuple(sorted(set(names), key=natural_sort_key))
    if len(classes) < 2 or (len(set(names)) < 2 and not at_site):
        raise DataError(
            codes.TOO_FEW_CLASSES,
            f"the data have {len(set(names))} class(es) with images; at least 2 are needed",
            where=root,
            fix="add a class",
        )
    number = {name: i for i, name in enumerate(classes)}
    return classes, [number[name] for name in names]


def check_for_renamed_classes(missing: Sequence[str], unused: Sequence[str], where: str) -> None:
    """Reject a site's labels if a declared class seems to appear under another name.

    Raises:
        DataError: E333 if a declared class is `missing` while a label of the site is `unused`
    """
    if missing and unused:
        raise DataError(
            codes.INVALID_LABEL,
            f"the site's data have the undeclared label {unused[0]}, but lack the declared class"
            f" {missing[0]}",
            where=where,
            fix=f"rename the label as in the scenario, or add {missing[0]} if they are different",
        )


def _split_words(name: str) -> list[str]:
    return re.split(r"(?<=\w)[\s_-]+(?=\w)", unicodedata.normalize("NFKC", name).casefold())


def _find_near_names(names: Sequence[str], sites: Sequence[str]) -> list[DataWarning]:
    """Return a warning for each pair of similar class names, unless one site uses both."""
    sites_of = collect_values(zip(names, sites, strict=True))
    return [
        DataWarning(
            codes.INVALID_LABEL,
            f"{a} and {b} are two classes; if they mean the same, use one spelling",
        )
        for a, b in combinations(sorted(sites_of)[:MAX_COMPARED_CLASSES], 2)
        if not any(sites_of[a] & sites_of[b]) and _differ_by_typo(a, b)
    ]


def _differ_by_typo(first: str, second: str) -> bool:
    """Return whether two class names seem to differ only by a typo in one word.

    Opposites such as "normal" and "abnormal" do not count.
    """
    words = [_split_words(name) for name in (first, second)]
    pairs = [(a, b) for a, b in zip(*words, strict=False) if a != b]
    if len(words[0]) != len(words[1]) or len(pairs) != 1:
        return False
    a, b = pairs[0]
    if {a[:4], b[:4]} in _OPPOSITES:
        return False
    is_plain = (a + b).isalpha() and min(len(a), len(b)) >= 4 and a[0] == b[0]
    return is_plain and SequenceMatcher(None, a, b).ratio() >= MIN_LIKENESS
