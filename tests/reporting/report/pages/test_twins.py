"""Test how the table of each twin's data counts test images."""

from dataclasses import replace

import pytest

from p2pftl.reporting.report.pages.twins import tabulate_data
from p2pftl.reporting.results.summary import RunSummary
from tests.support.experiments.comparison_results import make_record
from tests.support.reporting.staged import staged


def tabulate(first_twin, **facts):
    """Tabulate a run with 120 test images, after changing its first twin and its plan."""
    planned, *later = staged()
    twins = {name: {"train": 20, "test": 120} for name in planned.facts["twins"]}
    twins["ct-01"] |= first_twin
    stream = [replace(planned, facts={**planned.facts, "twins": twins, **facts}), *later]
    summary = RunSummary()
    for event in stream:
        summary(event)
    document = summary.to_dict(digest="", executor="local", wall_seconds=1.0)
    return tabulate_data(make_record(document, stream))


def list_test_counts(table):
    return [row[table.headings.index(">test")] for row in table.rows]


def test_common_test_set_is_counted_once():
    table = tabulate({})
    assert ">test" not in table.headings
    assert "120 images" in table.caption


def test_site_left_out_of_training_keeps_its_own_test_count():
    table = tabulate({"train": 0, "test": 7})
    assert list_test_counts(table)[:2] == [7, None]
    assert "120 images" in table.caption


@pytest.mark.parametrize(
    ("first_twin", "facts"),
    [({"domain": "lung"}, {}), ({}, {"live": {"site": "north", "twins": ["ct-01", "ct-02"]}})],
)
def test_separate_test_sets_of_equal_size_are_counted_for_each_twin(first_twin, facts):
    table = tabulate(first_twin, **facts)
    assert list_test_counts(table)[:2] == [120, 120]
    assert not table.caption
