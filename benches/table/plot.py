"""Draws lines over two axes, or bars, as SVG."""

import math

COLOURS = ["#1f6feb", "#bf5700"]
LEFT, RIGHT, TOP, BOTTOM = 60, 540, 40, 260


def ticks(most: float) -> list[float]:
    """Round numbers from 0 to beyond the most."""
    power = 10 ** math.floor(math.log10(most / 5))
    step = next(power * factor for factor in (1, 2, 5, 10) if power * factor * 5 >= most)
    return [step * number for number in range(math.ceil(most / step) + 1)]


def text(x: float, y: float, words: str, anchor: str = "start", colour: str = "#333") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="{colour}">{words}</text>'


def svg(width: int, height: int, parts: list[str]) -> str:
    head = f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="13">'
    return "\n".join([head, f'<rect width="{width}" height="{height}" fill="#fff"/>', *parts, "</svg>\n"])


def plot(across: str, up: str, lines: dict[str, list[tuple[float, float]]]) -> str:
    xs, ys = (ticks(max(point[axis] for line in lines.values() for point in line)) for axis in (0, 1))

    def place(x: float, y: float) -> tuple[int, int]:
        return round(LEFT + (RIGHT - LEFT) * x / xs[-1]), round(BOTTOM - (BOTTOM - TOP) * y / ys[-1])

    parts = [text(LEFT, 22, up), text(300, 300, across, "middle")]
    parts += [text(place(x, 0)[0], BOTTOM + 18, f"{x:,g}", "middle") for x in xs]
    for y in ys:
        height = place(0, y)[1]
        parts += [f'<path d="M{LEFT} {height}H{RIGHT}" stroke="#ddd"/>', text(LEFT - 6, height + 4, f"{y:,g}", "end")]
    for colour, (name, line) in zip(COLOURS, lines.items()):
        points = [place(*point) for point in line]
        path = " ".join(f"{x},{y}" for x, y in points)
        parts.append(f'<polyline points="{path}" fill="none" stroke="{colour}" stroke-width="2"/>')
        parts.append(text(points[-1][0] + 8, points[-1][1] + 4, name, colour=colour))
    return svg(620, 310, parts)


def bars(legend: list[str], panels: dict[str, list[list[tuple[str, int]]]]) -> str:
    """Panels of horizontal bars, each with its own scale. The labelled values of a group get the colours of `legend`."""
    left, longest, parts, y = 310, 350, [], 16

    def bar(x: int, length: int, colour: str) -> str:
        return f'<rect x="{x}" y="{y - 12}" width="{length}" height="15" fill="{colour}"/>'

    for x, name, colour in zip([left, left + 180], legend, COLOURS):
        parts += [bar(x, 15, colour), text(x + 21, y, name)]
    for title, groups in panels.items():
        y += 32
        parts.append(f'<g font-weight="bold">{text(10, y, title)}</g>')
        most = max(value for group in groups for _, value in group)
        for group in groups:
            y += 10
            for (label, value), colour in zip(group, COLOURS):
                y += 18
                length = round(longest * value / most)
                parts += [text(left - 8, y, label, "end"), bar(left, length, colour), text(left + length + 6, y, f"{value:,}")]
    return svg(left + longest + 80, y + 16, parts)
