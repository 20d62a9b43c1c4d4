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
CROSSINGS = """() => {
    const origin = document.querySelector("graph-wires").getBoundingClientRect();
    const parts = [...document.querySelectorAll(".graph :is(.box, .label)")];
    const boxes = parts.map(part => part.getBoundingClientRect());
    return [...document.querySelectorAll("graph-wires g")].flatMap(wire => {
        const line = wire.querySelector(".line");
        const points = Array.from({ length: line.getTotalLength() / 3 }, (_, step) => line.getPointAtLength(3 * step));
        const meets = box => points.some(({ x, y }) => box.left + 1 < x + origin.x && x + origin.x < box.right - 1
            && box.top + 1 < y + origin.y && y + origin.y < box.bottom - 1);
        const crossed = parts.filter((part, n) => !wire.identity.includes(`=${part.dataset.end} `) && meets(boxes[n]));
        return crossed.map(part => `${wire.identity} crosses ${part.dataset.end}`);
    });
}"""


def launch(playwright):
    return playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)


def list_overlaps(page):
    """Return the text of each label or box of the graph that meets another one, overflows, or leaves the screen."""
    return page.evaluate(OVERLAPS)


def list_crossings(page):
    """Describe each place where a line of the graph passes a box, or the label of another line."""
    return page.evaluate(CROSSINGS)
