"""Draws p99 against the offered rate, up to where each broker breaks."""

import math
from collections.abc import Iterator, Mapping
from xml.sax.saxutils import escape

from ..table import text_of
from .results import KAFKA, OURS, Results, is_held, median, values

WIDTH, HEIGHT, PANEL_WIDTH = 880, 400, 340
NOT_HELD, TOP, BOTTOM = 82, 108, 320
PANELS = {"p99": (80, "Publish, p99"), "e2e p99": (515, "End to end, p99")}
# End-to-end latency has whole milliseconds, and a logarithmic axis has no place for 0.
SECONDS_MIN = 1e-4
# The picture has its own background, because the page around it may be dark when the browser is not.
STYLE = """
text { font: 13px system-ui, 'Segoe UI', Helvetica, Arial, 'DejaVu Sans', sans-serif; fill: #1f2328 }
.card { fill: #fff; stroke: #d1d9e0 } line { stroke: #d1d9e0 } .bold { font-weight: 600 } .soft { fill: #59636e }
.highwater { color: #1f77d0 } .kafka { color: #d9730d }
path { fill: none; stroke: currentColor; stroke-width: 2 } circle, g text.bold { fill: currentColor }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .card { fill: #0d1117; stroke: #3d444d } line { stroke: #3d444d }
  .soft { fill: #9198a1 } .highwater { color: #4493f8 } .kafka { color: #f0883e }
}
"""


def text(x: float, y: float, words: str, anchor: str = "start", kind: str = "soft") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" class="{kind}">{escape(words)}</text>'


def panel(results: Results, figure: str) -> Iterator[str]:
    (left, title), rates = PANELS[figure], results.ladder()
    held = [run.sample for run in results.runs if run.section == "omb-ladder" and run.load.isdigit() and is_held(run.sample)]
    powers = [-3, -2, *(math.log10(max(value, SECONDS_MIN)) for name in PANELS for value in values(held, name))]
    low, high = math.floor(min(powers)), math.ceil(max(powers))

    def x_of(rate: int) -> int:
        return round(left + PANEL_WIDTH * rate / rates[-1])

    def y_of(seconds: float) -> int:
        return round(BOTTOM - (BOTTOM - TOP) * (math.log10(max(seconds, SECONDS_MIN)) - low) / (high - low))

    yield text(left, 58, title, kind="bold")
    yield text(left - 8, NOT_HELD + 4, "not held", "end")
    for power in range(low, high + 1):
        y = y_of(10**power)
        yield f'<line x1="{left}" x2="{left + PANEL_WIDTH}" y1="{y}" y2="{y}"/>'
        yield text(left - 8, y + 4, text_of(figure, 10**power), "end")
    labelled = left - PANEL_WIDTH
    for rate in rates:
        if x_of(rate) - labelled >= 24:
            labelled = x_of(rate)
            yield text(labelled, BOTTOM + 18, f"{rate / 1000:g}", "middle")
    yield text(left + PANEL_WIDTH / 2, BOTTOM + 38, "offered, in 1,000 records a second", "middle")
    for broker, broken_y in ((KAFKA, NOT_HELD - 5), (OURS, NOT_HELD + 5)):
        yield f'<g class="{broker}">'
        last = ""
        for rate in rates:
            samples, x = results.samples("omb-ladder", str(rate), broker), x_of(rate)
            if not all(map(is_held, samples)):
                yield f'<path d="M{x - 4},{broken_y - 4} l8,8 m0,-8 l-8,8"/>'
                yield f'<path d="M{last} {x},{broken_y}" stroke-dasharray="2 5"/>'
                break
            if (middle := median(samples, figure)) is not None:
                y, found = y_of(middle), values(samples, figure)
                yield f'<path d="M{last} {x},{y} M{x},{y_of(min(found))} V{y_of(max(found))}"/><circle cx="{x}" cy="{y}" r="3.5"/>'
                last = f"{x},{y}"
        yield "</g>"


def draw(results: Results, names: Mapping[str, str]) -> str:
    title = "OpenMessaging Benchmark: one node, 16 partitions, 1 KiB, acknowledged from memory"
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" width="{WIDTH}" role="img">',
        f"<title>{title}</title>\n<style>{STYLE}</style>",
        f'<rect class="card" x="0.5" y="0.5" width="{WIDTH - 1}" height="{HEIGHT - 1}" rx="6"/>',
        text(18, 28, title, kind="bold"),
        *(f'<g class="{broker}">{text(x, 28, names[broker], "end", "bold")}</g>' for broker, x in ((OURS, 775), (KAFKA, 862))),
        *(part for figure in PANELS for part in panel(results, figure)),
        text(18, HEIGHT - 14, f"Commit {results.origin.commit}, {results.origin.processor}. A bar is the range of several rounds."),
        "</svg>\n",
    ])
