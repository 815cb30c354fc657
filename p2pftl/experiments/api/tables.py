"""Create pandas tables; pandas is an optional dependency."""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from p2pftl.core.utils.optional import require_packages

if TYPE_CHECKING:
    from pandas import DataFrame


def make_table(rows: Sequence[object], columns: list[str] | None) -> DataFrame:
    """Return the rows as a DataFrame. Pass None for `columns` if the rows are mappings."""
    require_packages("pandas", "a table")
    import pandas

    return pandas.DataFrame(rows, columns=columns)
