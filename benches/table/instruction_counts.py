"""Counts the instructions per command of the release program, with the defaults and with each production setting."""

import contextlib
import os
import shutil
import sqlite3
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import NamedTuple

from ground import MISSED, VALUE, CountedNode, Ground, batch_bodies, wait_for

KEYS = [f"key-{number}" for number in range(1, 10_001)]
PASSES = 5
REQUESTS_PER_PASS = 20 * CountedNode.CONNECTIONS
TOKEN = "0123456789abcdef0123456789abcdef"


class Command(NamedTuple):
    title: str
    default_limit: int
    ratio_limit: float


class Setting(NamedTuple):
    title: str
    # Receives a temporary folder.
    flags: Callable[[Path], list[object]] = lambda _: []
    # Called for each request.
    headers: Callable[[], dict[str, str]] = dict


def sqlite_store(folder: Path) -> list[object]:
    """Creates a table with all keys. The store's mode is `read`, so writes go to the cache only."""
    with contextlib.closing(sqlite3.connect(folder / "rows.db")) as database, database:
        database.execute("create table t(k text primary key, v text)")
        database.executemany("insert into t values (?, ?)", [(key, f'"{VALUE}"') for key in KEYS])

    settings = folder / "store.toml"
    settings.write_text(
        f"[store]\nurl = 'sqlite:{folder}/rows.db'\ntable = 't'\nkey = 'k'\nvalue = 'v'\n"
        "content-type = 'application/json'\nttl = '1h'\nmode = 'read'\n"
    )
    return ["--config", settings]


def unsampled_trace() -> dict[str, str]:
    return {"traceparent": f"00-{uuid.uuid4().hex}-00f067aa0ba902b7-00"}


# Reads come first, while the entries of a store are still the loaded rows.
COMMANDS = {
    "batch-get": Command("Batch `get`", 3_600, 1.15),
    "http-get": Command("HTTP `GET`", 16_000, 1.15),
    "batch-set": Command("Batch `set`", 6_000, 1.5),
    "http-put": Command("HTTP `PUT`", 22_000, 1.5),
    "http-put-alone": Command("HTTP `PUT`, one at a time", 28_000, 1.5),
}
SETTINGS = {
    "defaults": Setting("Defaults"),
    "sqlite": Setting("Cached rows of a SQLite store", sqlite_store),
    "log": Setting("Write-ahead log", lambda folder: ["--data-dir", folder / "data", "--snapshot-interval", "1h"]),
    "quorum": Setting("`quorum`, 1 replica", lambda _: ["--replicas", 1, "--consistency", "quorum"]),
    "traceparent": Setting("`traceparent`, not sampled", headers=unsampled_trace),
    "request-id": Setting("A new request ID per request", headers=lambda: {"Idempotency-Key": str(uuid.uuid4())}),
    "token": Setting("HTTP token", lambda _: ["--http-token", TOKEN], lambda: {"Authorization": f"Bearer {TOKEN}"}),
}


def loads(node: CountedNode) -> dict[str, tuple[int, Callable[[], None]]]:
    """For each command, how often one pass executes it, and the function that sends a pass."""
    gets = batch_bodies(KEYS, 1000, command="get")
    sets = batch_bodies(KEYS, 1000, command="set", value=VALUE)
    keys = cycle(KEYS)

    def send_singly(method: str) -> None:
        node.send_in_waves(method, [next(keys) for _ in range(REQUESTS_PER_PASS)])

    def put_one_at_a_time() -> None:
        for _ in range(REQUESTS_PER_PASS):
            node.ask("PUT", f"/v1/keys/{next(keys)}", f'"{VALUE}"'.encode())

    return {
        "batch-get": (len(KEYS), lambda: node.send_batches(gets)),
        "http-get": (REQUESTS_PER_PASS, lambda: send_singly("GET")),
        "batch-set": (len(KEYS), lambda: node.send_batches(sets)),
        "http-put": (REQUESTS_PER_PASS, lambda: send_singly("PUT")),
        "http-put-alone": (REQUESTS_PER_PASS, put_one_at_a_time),
    }


def idle_instructions_per_second(node: CountedNode) -> float:
    return median(one.instructions / one.seconds for one in node.count(lambda: time.sleep(1), 3))


def median_instructions(node: CountedNode, load: Callable[[], None], idle_rate: float, profile_name: str) -> float:
    """Those of a pass, less those that the idle node executes in the same time. Keeps its profile in PROFILES."""
    passes = node.count(load, PASSES)
    ranked = sorted((one.instructions - one.seconds * idle_rate, one.profile) for one in passes)
    instructions, profile = ranked[PASSES // 2]

    if folder := os.environ.get("PROFILES"):
        os.makedirs(folder, exist_ok=True)
        shutil.copy(profile, Path(folder) / profile_name)

    return instructions


def count_setting(name: str) -> dict[str, int]:
    """The instructions of each command."""
    setting = SETTINGS[name]
    with Ground() as ground:
        node = CountedNode(ground, *setting.flags(ground.folder))
        node.headers = setting.headers

        fields = {"command": "get"} if name == "sqlite" else {"command": "set", "value": VALUE}
        first_batch, *other_batches = batch_bodies(KEYS, 50, **fields)

        # The first batch can run out of time while valgrind translates the code. Small ones keep the others in time.
        wait_for("the first batch succeeds", lambda: node.ask("POST", "/v1/batch", first_batch))
        node.send_batches(other_batches)

        idle_rate = idle_instructions_per_second(node)

        counts = {}
        for command, (executions, load) in loads(node).items():
            # The first pass opens connections and grows buffers.
            load()

            counts[command] = round(median_instructions(node, load, idle_rate, f"{name}.{command}") / executions)

        return counts


def default_cell(command: Command, count: int) -> str:
    verdict = f"{MISSED} {command.default_limit:,}" if count > command.default_limit else ""
    return f"{count:,}{verdict}"


def setting_cell(command: Command, count: int, default: int) -> str:
    ratio = count / default
    verdict = f"{MISSED} {command.ratio_limit}" if ratio > command.ratio_limit else ""
    return f"{count:,} ({ratio:.2f}{verdict})"


def instruction_table(selected: list[str]) -> Iterator[str]:
    """One row for the defaults, and one for each selected setting."""
    names = [name for name in selected if name != "defaults"]
    yield f"| Setting | {' | '.join(command.title for command in COMMANDS.values())} |"
    yield f"|---{'|--:' * len(COMMANDS)}|"

    # Valgrind runs a node on one core.
    with ProcessPoolExecutor(2) as pool:
        results = pool.map(count_setting, ["defaults", *names])

        defaults = next(results)
        cells = [default_cell(command, defaults[key]) for key, command in COMMANDS.items()]
        yield f"| {SETTINGS['defaults'].title} | {' | '.join(cells)} |"

        for name, counts in zip(names, results, strict=True):
            cells = [setting_cell(command, counts[key], defaults[key]) for key, command in COMMANDS.items()]
            yield f"| {SETTINGS[name].title} | {' | '.join(cells)} |"
