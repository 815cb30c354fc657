"""Remember how many lines of a cohort table could not be pulled, for `p2pftl site seal`."""

from collections import Counter
from collections.abc import Iterable

from p2pftl.core.utils.terminal_text import format_count
from p2pftl.hospital.pacs.store import StudyStore


def record_pull_problems(store: StudyStore, file: str, problems: Iterable[str]) -> None:
    """Record how many lines of a cohort table could not be fetched from the PACS, and why.

    This replaces the counts for the table named `file`. `problems` has one text per failed line.
    """
    with store.transaction():
        sql = "DELETE FROM pull_problems WHERE file = ? AND experiment = this_experiment()"
        store.query(sql, file)
        for problem, lines in Counter(problems).items():
            sql = "INSERT INTO pull_problems VALUES (?, ?, ?, this_experiment())"
            store.query(sql, file, problem, lines)


def describe_pull_problems(store: StudyStore) -> list[str]:
    """Describe the studies that could not be fetched from the PACS for this experiment.

    There is one line for each table and problem.
    """
    sql = """SELECT file, problem, lines FROM pull_problems
        WHERE experiment = this_experiment() ORDER BY file, lines DESC"""
    return [
        f"the last pull of {file} missed {format_count(lines, 'line')}: {problem}"
        for file, problem, lines in store.query(sql)
    ]
