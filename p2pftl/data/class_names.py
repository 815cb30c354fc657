"""Unify the spellings of class names across sites, and number the classes."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter, defaultdict
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import combinations

from p2pftl.core import codes
from p2pftl.core.errors import DataError, suggest_name
from p2pftl.data.files import natural_sort_key
from p2pftl.data.findings import DataWarning, Reason, count_reasons

MIN_LIKENESS = 0.8  # of two words, as difflib measures it: tumor and tumour have 0.91
MAX_COMPARED_CLASSES = 200
_OPPOSITES = ({"hypo", "hype"}, {"micr", "macr"})


def unify_spellings(
    names: Sequence[str], sites: Sequence[str], order: Sequence[str] | None, unit: str
) -> tuple[list[str], tuple[DataWarning, ...]]:
    """Give one name to labels that differ in capitals, spaces or hyphens only.

    Labels that differ a little more stay classes of their own, with a note.

    Args:
        sites: site or scanner of each image, "" if unknown
        order: the names to prefer; None prefers the most frequent spelling
        unit: what the images are called, in the plural

    Returns:
        The class name of each image, and notes on what was renamed or looks misspelt.
    """
    counts = Counter(names)
    preferred: dict[str, str] = {}
    for name in (*(order or ()), *sorted(counts, key=lambda n: (-counts[n], n.swapcase()))):
        preferred.setdefault(simplify_spelling(name), name)
    unified = [n if n in (order or ()) else preferred[simplify_spelling(n)] for n in names]
    reasons = [
        Reason(codes.INVALID_LABEL, f"relabelled: {old} is taken for another spelling of {new}")
        for old, new in zip(names, unified, strict=True)
        if old != new
    ]
    return unified, (*count_reasons(reasons, len(names), unit), *_find_near_names(unified, sites))


def simplify_spelling(name: str) -> str:
    """Return what spellings of one name share. HER2- is not HER2, 1-2 not 12, I-II not III."""
    return re.sub(r"(?<![\divx]) | (?![\divx])", "", " ".join(_split_words(name)))


def number_classes(
    names: Sequence[str],
    order: Sequence[str] | None,
    places: Sequence[str],
    root: str,
    at_site: bool = False,
) -> tuple[tuple[str, ...], list[int]]:
    """Return the class names and the class number of each image.

    Args:
        order: class names in label order, None for natural order
        root: description of the data set, for error messages
        at_site: whether these are the images of one site only, which may all have one class

    Raises:
        DataError: E302 (fewer than two classes) or E333 (a name that is not in `order`)
    """
    classes = tuple(order) if order else tuple(sorted(set(names), key=natural_sort_key))
    if len(classes) < 2 or (len(set(names)) < 2 and not at_site):
        raise DataError(
            codes.TOO_FEW_CLASSES,
            f"{len(set(names))} class(es) with images; at least 2 are needed",
            where=root,
            fix="add a class",
        )
    number = {name: i for i, name in enumerate(classes)}
    for name, where in zip(names, places, strict=True):
        if name not in number:
            raise DataError(
                codes.INVALID_LABEL,
                "label is not one of the named classes",
                where=where,
                fix=suggest_name(name, classes),
            )
    return classes, [number[name] for name in names]


def check_missing_names(missing: Sequence[str], unused: Sequence[str], where: str) -> None:
    """Check that no declared class is `missing` from a site's labels while one is `unused`.

    Raises:
        DataError: E333 if there are both
    """
    if missing and unused:
        raise DataError(
            codes.INVALID_LABEL,
            f"has the label {unused[0]}, which is not declared, and lacks {missing[0]}",
            where=where,
            fix=f"rename the label as in the scenario; if it is another, add {missing[0]} here",
        )


def _split_words(name: str) -> list[str]:
    return re.split(r"(?<=\w)[\s_-]+(?=\w)", unicodedata.normalize("NFKC", name).casefold())


def _find_near_names(names: Sequence[str], sites: Sequence[str]) -> list[DataWarning]:
    """Return a note for two classes that are spelt almost alike, unless one site uses both."""
    sites_of: dict[str, set[str]] = defaultdict(set)
    for name, site in zip(names, sites, strict=True):
        sites_of[name] |= {site} - {""}
    return [
        DataWarning(
            codes.INVALID_LABEL, f"{a} and {b} are two classes; if they are one, spell them alike"
        )
        for a, b in combinations(sorted(sites_of)[:MAX_COMPARED_CLASSES], 2)
        if not sites_of[a] & sites_of[b] and _differ_by_a_slip(a, b)
    ]


def _differ_by_a_slip(first: str, second: str) -> bool:
    """Return whether two names differ in one word, a little, and not as normal and abnormal do."""
    words = [_split_words(name) for name in (first, second)]
    pairs = [(a, b) for a, b in zip(*words, strict=False) if a != b]
    if len(words[0]) != len(words[1]) or len(pairs) != 1:
        return False
    a, b = pairs[0]
    if {a[:4], b[:4]} in _OPPOSITES:
        return False
    is_plain = (a + b).isalpha() and min(len(a), len(b)) >= 4 and a[0] == b[0]
    return is_plain and SequenceMatcher(None, a, b).ratio() >= MIN_LIKENESS
