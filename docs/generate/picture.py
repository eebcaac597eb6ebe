"""Draws docs/demo.svg from the output of a real demo run.

Usage: `make demo | .venv/bin/python -m docs.generate.picture > docs/demo.svg`
"""

import html
import re
import sys
import textwrap

GREY, WHITE, GREEN, RED, YELLOW = "#9198a1", "#e6edf3", "#56d364", "#ff7b72", "#e3b341"
LINE_HEIGHT = 21
COLUMNS = 76

SHOWN = {
    r"ready at|worker is up|step +(75|300) |a replacement": WHITE,
    r"generation \d+:|training finished": GREEN,
    r"SIGKILL": RED,
    r"the connection of|\S+ is lost": YELLOW,
}
"""The picture shows only the events that begin with these patterns."""


def draw(output: str) -> str:
    rows = [[(20, WHITE, "$ make demo")], []]
    unwrapped = re.sub(r"\n {22}", " ", output)
    for time, source, text in re.findall(r"(?m)^ *([\d.]+ s)  (.{10})  (.*)$", unwrapped):
        for pattern, colour in SHOWN.items():
            if re.match(pattern, text):
                first, *rest = textwrap.wrap(text, COLUMNS)
                rows.append([(20, GREY, time.rjust(7)), (96, GREY, source), (196, colour, first)])
                rows += [[(196, colour, line)] for line in rest]
    texts = "".join(
        f'<text x="{x}" y="{32 + i * LINE_HEIGHT}" fill="{colour}">{html.escape(text)}</text>\n'
        for i, row in enumerate(rows)
        for x, colour, text in row
    )
    size = f'width="860" height="{32 + len(rows) * LINE_HEIGHT}"'
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} xml:space="preserve" font-size="14" '
        'font-family="DejaVu Sans Mono, Menlo, Consolas, monospace">\n'
        f'<rect {size} rx="8" fill="#151b23"/>\n{texts}</svg>\n'
    )


if __name__ == "__main__":
    sys.stdout.write(draw(sys.stdin.read()))
