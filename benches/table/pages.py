"""Writes measurements into the tables of the manual, and copies the headline ones to the README."""

import functools
import os
import re
from pathlib import Path
from statistics import mode

from ground import PROGRAM, ROOT, output

PAGE = ROOT / "docs/reference/performance.md"
BENCHMARKS_PAGE = ROOT / "benches/README.md"
README = ROOT / "README.md"
# The note below a table. It is a comment if the page's common note says the same.
NOTE_PATTERN = r"(?m)^(?:<!-- )?(Measured with .*\.)(?: -->)?$"
COMMON_NOTE_START = "Unless noted, tables were "
# The rows of PAGE that the README repeats.
HEADLINE_ROWS = {
    "Stateful workers": [
        "Calls to a Node.js counter",
        "Calls with `--sync`",
        "Completed jobs, each with its call and its result",
    ],
    "Ordered consumers": [
        "Messages to library nodes",
        "Messages to Node.js workers, in batches",
        "Messages to Node.js workers with `--state`",
        "Sums for 1 key",
        "Sums for 1,000 keys",
        "Sums for 400,000 keys",
    ],
    "Own service, behind a sidecar": ["Time of a library call to a worker"],
    "Cache": [
        "Library get, 1,024 in flight",
        "Library `eventual` write, 1,024 in flight",
        "HTTP GET at any node, 1 replica",
        "Plain NATS read",
    ],
}


@functools.cache
def build_note() -> str:
    """Names the build and the machine. Tables can be measured separately, so each has its own note."""
    build = os.environ.get("BUILD") or "release"
    version = output(PROGRAM, "--version").strip()

    models = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    processor = re.sub(r"\((R|TM)\)| Processor| CPU", "", models[0]) if models else os.uname().machine

    return f"Measured with the {build} build of {version}, on {os.cpu_count()} cores ({processor})."


def write_page(page: Path, text: str) -> None:
    """States the most frequent note once, if the page has a place for it, and hides it below the tables."""
    place = rf"(?m)^{COMMON_NOTE_START}.*$"

    if re.search(place, text):
        common = mode(re.findall(NOTE_PATTERN, text))

        text = re.sub(place, COMMON_NOTE_START + common[0].lower() + common[1:], text)
        text = re.sub(NOTE_PATTERN, lambda note: f"<!-- {note[1]} -->" if note[1] == common else note[1], text)

    page.write_text(text)


def write_block(name: str, lines: list[str]) -> None:
    """Replaces the text between the comments `make NAME` and `end`, on the page that has them."""
    place = rf"(?s)(<!-- make {name} -->).*?(<!-- end -->)"
    page = next((page for page in [PAGE, README] if re.search(place, page.read_text())), BENCHMARKS_PAGE)

    text, blocks = re.subn(place, lambda found: "\n".join([found[1], *lines, "", found[2]]), page.read_text())
    if blocks != 1:
        raise LookupError(f"{page} has {blocks} places for {name}")

    write_page(page, text)


def report(name: str, *cells: str) -> None:
    """Prints a row. With WRITE=1, it also replaces the row of that name in PAGE, and the note below its table."""
    row = f"| {' | '.join([name, *cells])} |"
    print(row, flush=True)

    if os.environ.get("WRITE") != "1":
        return

    before, *after = re.split(rf"(?m)^\| {re.escape(name)} \|.*$", PAGE.read_text())
    if len(after) != 1:
        raise LookupError(f"{PAGE} has {len(after)} rows '{name}'")

    write_page(PAGE, before + row + re.sub(NOTE_PATTERN, build_note(), after[0], count=1))
    write_headline()


def write_headline() -> None:
    """Copies figures from the page, so that the README agrees with tables that were measured separately."""
    text = PAGE.read_text()
    lines = ["| Use | Measurement | Result | Baseline | Ratio |", "|---|---|--:|---|--:|"]
    notes = set()

    for use, names in HEADLINE_ROWS.items():
        for name in names:
            pattern = rf"(?m)^\| {re.escape(name)} \| ([^|]+) \|(?: [\d.]+ \|)? ([^|]+) \|.*\*\*([\d.]+)\*\*"
            row = next(re.finditer(pattern, text))

            lines.append(f"| {use} | {name} | {' | '.join(row.groups())} |")
            notes.add(re.findall(NOTE_PATTERN, text[row.end() :])[0])

    write_block("headline", [*lines, "", *sorted(notes)])
