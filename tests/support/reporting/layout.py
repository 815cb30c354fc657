"""Find what a reader could not read on a page that is open in a browser."""

import io

import numpy as np
from PIL import Image

_LIST_TEXTS = """() => {
    const pen = new OffscreenCanvas(1, 1).getContext("2d", {willReadFrequently: true});
    const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
    const texts = [];
    while (walker.nextNode()) {
        const node = walker.currentNode, owner = node.parentElement, range = new Range();
        range.selectNode(node);
        const box = range.getClientRects()[0];
        if (!node.data.trim() || !box?.width || !owner.checkVisibility()) continue;
        const style = getComputedStyle(owner);
        pen.fillStyle = owner instanceof SVGElement ? style.fill : style.color;
        pen.fillRect(0, 0, 1, 1);
        const colour = [...pen.getImageData(0, 0, 1, 1).data].slice(0, 3);
        texts.push([node.data.trim(), colour, [box.left, box.top, box.right, box.bottom]]);
    }
    return texts;
}"""
_HIDE_TEXTS = "* { -webkit-text-fill-color: transparent } text { fill-opacity: 0 !important }"
_LIST_CUT_OFF = """() => [document.documentElement, ...document.querySelectorAll("main *")]
    .filter(part => part.checkVisibility() && part.scrollWidth > part.clientWidth + 1)
    .filter(part => part === document.documentElement || getComputedStyle(part).overflowX == "auto")
    .filter(part => getComputedStyle(part).backgroundImage == "none")
    .map(part => part.innerText.slice(0, 60))"""
_LIST_OVERFLOWING = """() => [...document.querySelectorAll("table, svg, pre, dd")]
    .filter(part => part.checkVisibility() && part.parentElement instanceof HTMLElement)
    .filter(part => part.scrollWidth > part.parentElement.getBoundingClientRect().width + 2)
    .map(part => part.textContent.replace(/\\s+/g, " ").slice(0, 60))"""


def unfold(page):
    page.evaluate("document.querySelectorAll('details').forEach(part => part.open = true)")


def measure_luminance(colours):
    """Return the relative luminance of sRGB colours, as WCAG 2 defines it."""
    values = np.asarray(colours) / 255
    linear = np.where(values <= 0.04045, values / 12.92, ((values + 0.055) / 1.055) ** 2.4)
    return linear @ (0.2126, 0.7152, 0.0722)


def list_faint_texts(page, contrast):
    """Return the texts with less contrast to the pixels behind them, each with its ratio."""
    texts = page.evaluate(_LIST_TEXTS)
    assert texts
    picture = Image.open(io.BytesIO(page.screenshot(full_page=True, style=_HIDE_TEXTS)))
    faint = {}
    for text, colour, box in texts:
        behind = np.median(measure_luminance(picture.crop(box).convert("RGB")))
        darker, lighter = sorted([behind, measure_luminance(colour)])
        if (ratio := (lighter + 0.05) / (darker + 0.05)) < contrast:
            faint[text[:40]] = round(float(ratio), 1)
    return faint


def list_cut_off_parts(page):
    """Return the parts that scroll sideways without the shadow that shows it."""
    return page.evaluate(_LIST_CUT_OFF)


def list_overflowing_parts(page):
    """Return the tables, charts and figures that are wider than their place."""
    return page.evaluate(_LIST_OVERFLOWING)
