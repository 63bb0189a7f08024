"""Draws times as an SVG chart: a panel for each workload, with a dot for each engine."""

import math
from dataclasses import dataclass
from html import escape

COLUMNS = 3
PANEL_WIDTH = 300
PANEL_HEIGHT = 236
MARGIN = 12
# Within a panel.
AXIS_LEFT = 116
AXIS_WIDTH = 140
FIRST_ROW = 54
ROW_HEIGHT = 17
AXIS_BOTTOM = 202
# The logarithmic axis that all panels share.
TICKS_S = [0.1, 1, 10, 100, 1000]

STYLE = """  <style>
    text { fill: #4b5563 }
    circle { fill: #94a3b8 }
    line { stroke: #e5e7eb }
    .title { fill: #1f2937; font-weight: 600; font-size: 14px }
    .tick { font-size: 10px; text-anchor: middle }
    .highlighted text { fill: #4f46e5; font-weight: 600 }
    .highlighted circle { fill: #4f46e5 }
  </style>"""


@dataclass(frozen=True)
class Dot:
    engine: str
    seconds: float
    label: str
    is_highlighted: bool


@dataclass(frozen=True)
class Panel:
    title: str
    subtitle: str
    dots: list[Dot]


def draw(description: str, panels: list[Panel]) -> str:
    width = COLUMNS * PANEL_WIDTH + 2 * MARGIN
    height = math.ceil(len(panels) / COLUMNS) * PANEL_HEIGHT + MARGIN
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {height}"'
        ' font-family="system-ui, sans-serif" font-size="12" role="img">',
        f"  <title>{escape(description)}</title>",
        STYLE,
        f'  <rect width="{width}" height="{height}" rx="10" fill="#fff"/>',
    ]
    for index, panel in enumerate(panels):
        row, column = divmod(index, COLUMNS)
        left = MARGIN + column * PANEL_WIDTH
        top = MARGIN + row * PANEL_HEIGHT
        lines.append(f'  <g transform="translate({left} {top})">')
        lines += [f"    {element}" for element in draw_panel(panel)]
        lines.append("  </g>")
    return "\n".join([*lines, "</svg>", ""])


def draw_panel(panel: Panel) -> list[str]:
    elements = [
        f'<text class="title" y="14">{escape(panel.title)}</text>',
        f'<text y="31">{escape(panel.subtitle)}</text>',
    ]
    for seconds in TICKS_S:
        x = position(seconds)
        elements += [
            f'<line x1="{x}" x2="{x}" y1="{FIRST_ROW - 13}" y2="{AXIS_BOTTOM - 6}"/>',
            f'<text class="tick" x="{x}" y="{AXIS_BOTTOM + 6}">{seconds}</text>',
        ]
    for rank, dot in enumerate(sorted(panel.dots, key=lambda dot: dot.seconds)):
        elements.append(draw_dot(dot, y=FIRST_ROW + rank * ROW_HEIGHT))
    return elements


def draw_dot(dot: Dot, y: int) -> str:
    x = position(dot.seconds)
    group = '<g class="highlighted">' if dot.is_highlighted else "<g>"
    return (
        f'{group}<text y="{y}">{escape(dot.engine)}</text>'
        f'<circle cx="{x}" cy="{y - 4}" r="4"/>'
        f'<text x="{x + 8}" y="{y}">{escape(dot.label)}</text></g>'
    )


def position(seconds: float) -> int:
    fraction = math.log(seconds / TICKS_S[0]) / math.log(TICKS_S[-1] / TICKS_S[0])
    return round(AXIS_LEFT + fraction * AXIS_WIDTH)
