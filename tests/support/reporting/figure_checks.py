"""Check the figures of a report."""

import csv
import html
import re
from itertools import combinations

from matplotlib.text import Text

# how the name of a drawing on a page begins -> the name of its figure
OTHER_NAMES = {
    "Replay of the network": "topology",
    "test accuracy of each twin": "accuracy_by_twin",
    "Test accuracy: seeds": "accuracy_by_variant",
    "Mean test accuracy against bytes": "accuracy_by_bytes",
    "topology": "topology",
    "timeline": "timeline",
    "bytes sent": "traffic",
    "label balance": "labels",
}


def read_rows(figure, folder):
    return list(csv.DictReader(figure.save(folder / "x.csv").read_text("utf-8").splitlines()))


def assert_readable(figure):
    """Every text lies within the picture, and covers no other."""
    drawing = figure.draw()
    drawing.draw_without_rendering()
    texts = [text for text in drawing.findobj(Text) if text.get_visible() and text.get_text()]
    for axes in drawing.axes:  # ticks beyond the limits exist, but are not drawn
        for axis, limits in ((axes.xaxis, axes.get_xlim()), (axes.yaxis, axes.get_ylim())):
            for tick in axis.majorTicks:
                if not axes.axison or not min(limits) <= tick.get_loc() <= max(limits):
                    texts = [text for text in texts if text not in (tick.label1, tick.label2)]
    boxes = [(text.get_text(), text.get_window_extent().padded(-0.5)) for text in texts]
    for text, box in boxes:
        assert drawing.bbox.count_contains(box.corners()) == 4, (figure.title, text)
    for (text, box), (other, other_box) in combinations(boxes, 2):
        assert not box.overlaps(other_box), (figure.title, text, other)


def assert_every_chart_is_a_figure(page, figures, twin=""):
    """Each drawing of a page has a figure of the same title, or is one of OTHER_NAMES."""
    labels = {html.unescape(label) for label in re.findall(r'<svg[^>]* aria-label="([^"]*)', page)}
    assert len(labels) >= 1
    assert page.count('role="img"') == page.count('"img" aria-label='), "a drawing has no name"
    titles = {figure.title.removeprefix(f"{twin}: ") for figure in figures.values()}
    titles |= {re.sub(r" \(\d+ kV.*", "", title) for title in titles}  # the protocol
    for label in labels:
        names = [name for start, name in OTHER_NAMES.items() if label.startswith(start)]
        is_known = names and names[0].format(twin) in figures
        assert is_known or {label, label.removesuffix(", s")} & titles, f"no figure of {label!r}"
