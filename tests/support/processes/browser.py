"""Starts Debian's Chromium, and checks the layout of the console's graph."""

import shutil

CHROMIUM = shutil.which("chromium")
FLAGS = ("--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic")
OVERLAPS = """() => {
    const parts = [...document.querySelectorAll(".graph :is(.box, .label, .headings > span, .tier > span)")];
    const boxes = parts.map(part => part.getBoundingClientRect());
    const meet = (a, b) => a.left + 1 < b.right && b.left + 1 < a.right && a.top + 1 < b.bottom && b.top + 1 < a.bottom;
    const isCut = (part, n) => part.scrollWidth > part.clientWidth + 1 || boxes[n].right > innerWidth;
    return parts.filter((part, n) => isCut(part, n) || boxes.some((other, m) => m !== n && meet(boxes[n], other)))
        .map(part => part.textContent);
}"""


def launch(playwright):
    return playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)


def list_overlaps(page):
    """Return the text of each label or box of the graph that meets another one, overflows, or leaves the screen."""
    return page.evaluate(OVERLAPS)
