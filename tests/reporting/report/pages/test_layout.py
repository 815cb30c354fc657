"""Read a comparison and a run's pages in Chromium: on a phone, in dark mode and in print."""

import pytest

import p2pftl
from p2pftl.reporting.report.figures.figure import Figure
from tests.support.dashboard import BROWSER_TIMEOUT_MS
from tests.support.reporting import layout
from tests.support.textbook import write_textbook_scenario

pytestmark = pytest.mark.slow

PHONE = 390  # pixels
A4 = 718  # pixels between margins of 1 cm
LEAST_CONTRAST = 4.5  # WCAG 2, level AA
PAGES = ["comparison", "report", "scanner"]
DRAW = Figure.to_html  # the mark `charts` would come too late for a module's fixture


@pytest.fixture(scope="module")
def pages(tmp_path_factory):
    folder = tmp_path_factory.mktemp("pages")
    file = write_textbook_scenario(folder, seed=1, rounds=2, device={})
    methods = ["gossip", "fedavg", "local"]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Figure, "to_html", DRAW)
        comparison = p2pftl.compare(file, methods=methods, seeds=2, jobs=1, out=folder / "c")
        p2pftl.run("quickstart", out=folder / "run")
    files = comparison.report, folder / "run/report.html", folder / "run/twins/ct-01.html"
    return dict(zip(PAGES, files, strict=True))


def open_page(browser, file, width, **options):
    page = browser.new_page(offline=True, viewport={"width": width, "height": 800}, **options)
    page.set_default_timeout(BROWSER_TIMEOUT_MS)
    page.goto(file.as_uri())
    layout.unfold(page)
    return page


def test_links_lead_from_the_comparison_to_a_run_and_back(browser, pages):
    page = open_page(browser, pages["comparison"], 1300)
    page.locator("a[href^='fedavg/seed-2']").first.click()
    page.wait_for_url("**/fedavg/seed-2/report.html")
    page.locator("a[href$='compare.html']").first.click()
    page.wait_for_url(pages["comparison"].as_uri())


@pytest.mark.parametrize("name", PAGES)
def test_every_link_within_a_page_has_its_target(browser, pages, name):
    page = open_page(browser, pages[name], 1300)
    targets = page.locator("a[href^='#']").evaluate_all("all => all.map(one => one.hash.slice(1))")
    assert {*targets} <= {*page.locator("[id]").evaluate_all("all => all.map(one => one.id)")}


@pytest.mark.parametrize("name", PAGES)
def test_phone_shows_where_a_part_goes_on(browser, pages, name):
    assert layout.list_cut_off_parts(open_page(browser, pages[name], PHONE)) == []


def test_phone_shows_the_verdicts_without_scrolling(browser, pages):
    page = open_page(browser, pages["comparison"], PHONE)
    cells = page.locator("table.results td:last-child").all()
    assert cells
    assert max(box["x"] + box["width"] for box in (one.bounding_box() for one in cells)) <= PHONE


@pytest.mark.parametrize("scheme", ["light", "dark"])
@pytest.mark.parametrize("name", PAGES)
def test_every_text_stands_out_from_its_ground(browser, pages, name, scheme):
    page = open_page(browser, pages[name], 1300, color_scheme=scheme)
    assert page.locator(".chart svg text").count()
    assert layout.list_faint_texts(page, LEAST_CONTRAST) == {}


@pytest.mark.parametrize("name", PAGES)
def test_print_has_room_for_every_table_and_chart(browser, pages, name):
    page = open_page(browser, pages[name], A4, color_scheme="dark")
    page.emulate_media(media="print")
    assert layout.list_overflowing_parts(page) == []
    assert layout.list_faint_texts(page, LEAST_CONTRAST) == {}
