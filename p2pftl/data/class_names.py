"""Unify the spellings of class names across sites."""

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence
from difflib import SequenceMatcher
from itertools import combinations

from p2pftl.core import codes
from p2pftl.data.cells import (
    normalize_category,
)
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
