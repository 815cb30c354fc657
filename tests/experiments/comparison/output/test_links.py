"""A comparison leads to the page of each run, and each of these leads back."""

import re

import pytest

import p2pftl
from p2pftl.reporting.report.pages.run_report import write_run_report
from tests.support.textbook import write_textbook_scenario


def follow_links(page):
    links = re.findall(r'<a href="([^"#]+\.html)"', page.read_text())
    return {(page.parent / link).resolve() for link in links}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("keys", "names"),
    [
        ({"seeds": 2}, ["seed-1", "seed-2"]),
        ({"seeds": 1, "folds": 2}, ["seed-1-fold-1", "seed-1-fold-2"]),
    ],
)
def test_every_run_has_a_page_that_links_back(tmp_path, keys, names):
    file = write_textbook_scenario(tmp_path, seed=1, rounds=1, device={})
    out = tmp_path / "out"
    front = p2pftl.compare(file, methods=["gossip", "local"], out=out, quiet=True, **keys).report
    pages = {
        out / method / name / "report.html" for method in ("gossip", "local") for name in names
    }
    assert follow_links(front) == pages
    for page in pages:
        assert front in follow_links(page)
        assert all(target.is_file() for target in follow_links(page))
        assert "adds the charts" in page.read_text()
        assert "set local_baseline" not in page.read_text()

    whole = write_run_report(out / "gossip" / names[0])
    p2pftl.compare(file, methods=["gossip", "local"], out=out, quiet=True, **keys)
    assert front in follow_links(whole)
    assert "adds the charts" not in whole.read_text()
