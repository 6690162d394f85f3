"""Draws the ratio of each load as a bar on a logarithmic axis."""

import math
from collections.abc import Sequence
from xml.sax.saxutils import escape

from .loads import SECTIONS
from .table import Row, number

WIDTH, LINE = 880, 22
MARGIN, AXIS_LEFT, AXIS_RIGHT, OURS_RIGHT = 18, 375, 625, 762
# The picture has its own background, because the page around it may be dark when the browser is not.
STYLE = """
text { font: 13px system-ui, 'Segoe UI', Helvetica, Arial, 'DejaVu Sans', sans-serif; fill: #1f2328 }
.card { fill: #fff; stroke: #d1d9e0 } line { stroke: #d1d9e0 } .even { stroke: #59636e }
.bold { font-weight: 600 } .soft { fill: #59636e } .won { fill: #1f77d0 } .lost { fill: #d9730d }
@media (prefers-color-scheme: dark) {
  text { fill: #e6edf3 } .card { fill: #0d1117; stroke: #3d444d } line { stroke: #3d444d } .even { stroke: #9198a1 }
  .soft { fill: #9198a1 } .won { fill: #4493f8 } .lost { fill: #f0883e }
}
"""


def text(x: float, y: float, words: str, anchor: str = "start", kind: str = "") -> str:
    return f'<text x="{x:.0f}" y="{y:.0f}" text-anchor="{anchor}" class="{kind}">{escape(words)}</text>'


def draw(rows: Sequence[Row], other: str, caption: str) -> str:
    ratios = [(row, ratio) for row in rows if (ratio := row.ratio())]
    low = min([0.5, *(ratio for _, ratio in ratios)])
    high = max([2.0, *(ratio for _, ratio in ratios)])

    def x_of(ratio: float) -> float:
        return AXIS_LEFT + (AXIS_RIGHT - AXIS_LEFT) * math.log(ratio / low) / math.log(high / low)

    title = f"How many times better Highwater is than {other}; below 1, Kafka leads"
    parts, y, even = [text(MARGIN, 28, title, kind="bold")], 36, x_of(1)
    for group in SECTIONS:
        members = [(row, ratio) for row, ratio in ratios if row.load.section == group]
        if not members:
            continue
        y += LINE + 8
        parts += [text(MARGIN, y, group, kind="bold"), text(even, y, "1", "middle", "soft")]
        parts += [text(OURS_RIGHT, y, "Highwater", "end", "bold"), text(WIDTH - MARGIN, y, "Kafka", "end", "bold")]
        top = y + 6
        parts.append(f'<line x1="{MARGIN}" x2="{WIDTH - MARGIN}" y1="{top}" y2="{top}"/>')
        for row, ratio in members:
            y += LINE
            left, right = sorted((even, x_of(ratio)))
            kind = "won" if ratio >= 1 else "lost"
            label = row.label(quote="") + (f": {row.load.by}" if row.load.by.startswith("p") else "")
            label += row.fewer(min(row.ours, row.theirs, key=lambda runs: len(runs.samples)))
            parts += [
                text(MARGIN, y, label),
                f'<rect class="{kind}" x="{left:.1f}" y="{y - 11}" width="{right - left:.1f}" height="13"/>',
                text(right + 6, y, f"{number(ratio, 2)}×"),
                text(OURS_RIGHT, y, row.figure(row.ours), "end"),
                text(WIDTH - MARGIN, y, row.figure(row.theirs), "end"),
            ]
        parts.append(f'<line class="even" x1="{even:.1f}" x2="{even:.1f}" y1="{top}" y2="{y + 6}"/>')
    y += LINE + 10
    parts.append(text(MARGIN, y, f"Logarithmic axis. {caption}", kind="soft"))
    height = y + MARGIN
    return "\n".join([
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">',
        f"<title>{escape(title)}</title>\n<style>{STYLE}</style>",
        f'<rect class="card" x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6"/>',
        *parts,
        "</svg>\n",
    ])
