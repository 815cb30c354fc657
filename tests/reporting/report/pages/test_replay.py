"""Play the report's replay in Chromium, and compare what it shows with the events."""

from dataclasses import replace

import pytest

from p2pftl.core import events
from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.report.pages.replay import STEPS, build_replay
from p2pftl.reporting.results.finished_run import load_run
from tests.support.dashboard import BROWSER_TIMEOUT_MS
from tests.support.reporting.run_reports import measure_replay, recorded
from tests.support.reporting.staged import staged

READ_NODES = """nodes => Object.fromEntries(nodes.map(node =>
    [node.parentNode.dataset.name, node.textContent]).filter(([, text]) => text))"""


def stage_run():
    """Return a run with every kind of absence, in which a twin learns from whom it merges."""
    stream = staged(lost=True)
    stream[0].facts["policies"]["exchange"] = "records"
    device = {"twin": "ct-07", "status": "fail", "reason": "", "quality": 0.0, "health": {}}
    stream += [
        events.DeviceChanged(t=80.0, lifecycle="quarantined", **device),
        events.DeviceChanged(t=120.0, lifecycle="active", **device),
    ]
    for index, event in enumerate(stream):
        if isinstance(event, events.MessageSent) and event.arrives:
            stream[index] = replace(event, arrives=event.t + 9)
    return sorted(stream, key=lambda event: event.t)


STREAM = stage_run()


def open_report(browser, folder, stream=STREAM, **options):
    page = browser.new_page(offline=True, **options)
    page.set_default_timeout(BROWSER_TIMEOUT_MS)
    page.goto(run_report.write_run_report(recorded(folder, stream)).as_uri())
    return page


@pytest.mark.slow
def test_replay_shows_what_the_events_say_at_three_times(browser, tmp_path):
    page = open_report(browser, tmp_path)
    conditions = {
        20: {"ct-08": "not joined"},
        88: {"cloud": "offline", "ct-03": "offline", "ct-05": "offline", "ct-07": "quarantined"},
        160: {"ct-01": "failed"},
    }
    for seconds, expected in conditions.items():
        step = round(seconds / STREAM[-1].t * STEPS)
        now = step * STREAM[-1].t / STEPS
        page.get_by_role("slider").fill(str(step))
        past = [event for event in STREAM if event.t <= now]
        on_their_way = [
            f"{event.twin} to {event.to}"
            for event in past
            if isinstance(event, events.MessageSent) and (event.arrives or 0) > now
        ]
        counts = {
            event.twin: str(len(event.weights))
            for event in past
            if isinstance(event, events.Merged)
        }
        assert page.locator(".message").all_text_contents() == on_their_way != []
        assert page.locator(".count").evaluate_all(READ_NODES) == counts != {}
        assert page.locator(".node .condition").evaluate_all(READ_NODES) == expected
        assert page.locator(".unplanned").count() == (seconds == 160)
        assert page.locator(".disturbed").count() == (seconds == 88)
        assert page.locator(".clock").text_content() == f"{now:.0f} s"


@pytest.mark.slow
def test_replay_plays_by_keyboard_and_touch_and_fits_a_phone(browser, tmp_path):
    page = open_report(browser, tmp_path, viewport={"width": 360, "height": 700}, has_touch=True)
    assert page.evaluate("document.documentElement.scrollWidth") == 360
    assert page.locator(".replay + .chart").is_hidden()
    slider = page.get_by_role("slider")
    for key in ("Tab", "Tab", "End", "ArrowLeft", "ArrowLeft"):
        page.keyboard.press(key)
    assert slider.input_value() == str(STEPS - 2)
    page.keyboard.press("Shift+Tab")
    page.keyboard.press("Space")
    page.get_by_role("button", name="Play").wait_for()
    assert slider.input_value() == str(STEPS)
    page.get_by_role("button", name="Play").tap()
    page.get_by_role("button", name="Pause").tap()
    assert int(slider.input_value()) < STEPS


@pytest.mark.slow
def test_replay_opens_at_an_incident_and_restarts_and_plays_by_space(browser, tmp_path):
    page = open_report(browser, tmp_path)
    slider = page.get_by_role("slider")
    marks = page.locator("datalist option").evaluate_all("all => all.map(one => one.value)")
    assert slider.input_value() == next(mark for mark in marks if mark != "0")
    slider.fill(str(STEPS))
    page.get_by_role("button", name="Restart").click()
    slider.focus()
    top = page.evaluate("scrollY")
    page.keyboard.press("Space")
    page.get_by_role("button", name="Play").wait_for()
    assert int(slider.input_value()) < STEPS
    assert page.evaluate("scrollY") == top


@pytest.mark.slow
def test_report_without_javascript_shows_the_still_picture(browser, tmp_path):
    page = open_report(browser, tmp_path, java_script_enabled=False)
    assert page.locator(".replay").is_hidden()
    assert page.locator(".replay + .chart").is_visible()


@pytest.mark.slow
def test_markup_in_a_name_stays_text_and_no_other_script_runs(browser, tmp_path):
    name = "'\"&#34;><script>document.title = 'taken'</script>"
    stream = [events.TrainingStarted(t=1.0, twin=name, round=0, until=2.0)]
    page = open_report(browser, tmp_path, stream)
    assert page.locator(".node").get_attribute("data-name") == name
    file = tmp_path / run_report.REPORT_FILE
    file.write_text(file.read_text("utf-8") + name, "utf-8")
    page.reload()
    assert page.title() != "taken"


@pytest.mark.slow
def test_replay_of_1000_busy_twins_is_thinned_to_1_mb(tmp_path):
    run = load_run(recorded(tmp_path, staged(twins=1000, rounds=1)))
    run.history.messages *= 50
    times = [run.history.end_time * step / 100 for step in range(100)]
    log = run.history.condition_log
    for name in run.state.rows:
        log.site_counts[name] = list(zip(times, range(900, 1000), strict=True))
        log.conditions[name] = list(zip(times, ["quarantined", "out of service"] * 50, strict=True))
    assert measure_replay(run_report.render_run_report(run)) < 1_000_000
    replay = build_replay(run)
    assert len(replay.omissions) == 2
    assert replay.data.count(",999]]}") == 1000  # every twin keeps its last count
