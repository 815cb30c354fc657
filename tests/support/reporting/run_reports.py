"""Record runs, and write and check their reports."""

import re
from html.parser import HTMLParser
from xml.etree import ElementTree

from p2pftl.reporting.report.pages import run_report
from p2pftl.reporting.results import event_log

VOID = {"meta", "img", "input"}
DRAWN = {"g", "path", "rect", "use", "image"}


class Balanced(HTMLParser):
    """Fails on a tag that is closed without having been opened, or the other way round."""

    def __init__(self):
        super().__init__()
        self.open = []

    def handle_starttag(self, tag, attrs):
        if tag not in VOID:
            self.open.append(tag)

    def handle_startendtag(self, tag, attrs):
        assert tag in VOID | DRAWN, f"<{tag}/> would stay open"

    def handle_endtag(self, tag):
        assert self.open.pop() == tag


def remove_replay_script(text):
    """Remove the only script that a report may have."""
    return text.replace(f"<script>{run_report.REPLAY_SCRIPT}</script>", "", 1)


def sound(text):
    """A page that is well-formed, whose drawings are XML without broken numbers, and that asks for
    nothing.
    """
    parser = Balanced()
    parser.feed(text)
    assert parser.open == []
    for drawing in re.findall(r"<svg.*?</svg>", text, flags=re.S):
        ElementTree.fromstring(drawing.replace("xlink:", ""))
        assert not re.search(r"\b(nan|inf)\b", re.sub("base64,[^>]*|<text.*?</text>", "", drawing))
    assert "http://" not in text
    assert "https://" not in text
    assert "<script" not in remove_replay_script(text)
    assert "@import" not in text
    assert not re.search(r"url\((?!#)", text)
    assert "Content-Security-Policy" in text
    return text


def write_report(run):
    return sound(run_report.write_run_report(run).read_text(encoding="utf-8"))


def recorded(run, stream):
    with event_log.EventRecorder(run / "events.msgpack") as sink:
        for event in stream:
            sink(event)
    return run


def measure_replay(text):
    """Return the bytes of a report's replay: its figure, the script, and all style sheets."""
    parts = ('<figure class="replay".*?</figure>', "<script>.*?</script>", "<style>.*?</style>")
    return sum(len(re.search(part, text, flags=re.S)[0].encode()) for part in parts)
