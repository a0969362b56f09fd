"""Runs two sides in turns, and reports the ratio of their results."""

import os
from collections.abc import Callable
from statistics import median

from pages import report

ROUNDS = int(os.environ.get("ROUNDS") or 5)
RATE = "{:,.0f}/s"
MICROS = "{:,.0f} µs"


def ratio_of(results: list[float], baselines: list[float]) -> str:
    ratios = [result / baseline for result, baseline in zip(results, baselines, strict=True)]
    return f"**{median(ratios):.2f}** ({min(ratios):.2f} to {max(ratios):.2f})"


def report_rounds(name: str, results: list[float], beside: str, baselines: list[float], unit: str) -> None:
    report(name, unit.format(median(results)), beside, unit.format(median(baselines)), ratio_of(results, baselines))


def compare(
    name: str, ours: Callable[[], float], beside: str, baseline: Callable[[], float], unit: str = RATE
) -> None:
    """Runs both sides in turns, after one round that warms them up."""
    rounds = [(ours(), baseline()) for _ in range(ROUNDS + 1)][1:]
    results, baselines = ([pair[side] for pair in rounds] for side in (0, 1))

    report_rounds(name, results, beside, baselines, unit)
