"""Counts the instructions that the shipped program spends on a command, with one node under callgrind."""

import json
import re
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ground import VALUE, Ground, Ring, output, wrk

BATCH_COMMANDS = 1000
BATCHES = 30


class Count(NamedTuple):
    name: str
    target: int
    instructions: float


def count_instructions(ground: Ground, keys: list[str]) -> Iterator[Count]:
    callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={ground.folder}/counts"]
    ring = Ring(ground, 1, "--lease", "5s", under=callgrind)
    ring.fill(keys)

    def per_command(load: Callable[[], float]) -> float:
        output("callgrind_control", "--zero", ring.pids[0])
        commands = load()
        output("callgrind_control", "--dump", ring.pids[0])
        dump = max(ground.folder.glob("counts.*"), key=lambda path: int(path.suffix[1:]))
        return int(re.findall(r"^totals: (\d+)", dump.read_text(), re.MULTILINE)[0]) / commands

    def batches(**fields: str) -> int:
        for number in range(BATCHES):
            first = number * BATCH_COMMANDS % len(keys)
            commands = [{**fields, "key": key} for key in keys[first : first + BATCH_COMMANDS]]
            ring.ask("POST", "/v1/batch", json.dumps(commands, separators=(",", ":")).encode())
        return BATCHES * BATCH_COMMANDS

    yield Count("`get` in a JSON batch of 1,000", 3_600, per_command(lambda: batches(command="get")))
    yield Count("`set` in a JSON batch of 1,000", 6_000, per_command(lambda: batches(command="set", value=VALUE)))
    yield Count("HTTP `GET`", 16_000, per_command(lambda: wrk(ring.ports[0], "GET")["requests"]))
    yield Count("HTTP `PUT`", 22_000, per_command(lambda: wrk(ring.ports[0], "PUT")["requests"]))
