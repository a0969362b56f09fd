"""Counts the instructions of a stateful sidecar per call and per stream message. Its worker's are not counted."""

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import NamedTuple

from backlog import Backlog, SummingWorker, publish
from ground import MISSED, CountedNode, Ground, wait_for
from instruction_counts import idle_instructions_per_second, median_instructions
from sidecars import create_stream, production_flags

# Instructions per call or message.
LIMITS = {
    "state-call": 115_000,
    "state-message": 80_000,
    "state-messages-per-turn": 20_000,
}


class Case(NamedTuple):
    title: str
    # The keys and the number of the messages, or calls, of one pass.
    load: Backlog
    is_call: bool = False
    messages_per_turn: int = 0


CASES = {
    "state-call": Case("HTTP call", Backlog(keys=640, messages=640), is_call=True),
    "state-message": Case("Stream message, in batches", Backlog(keys=1000, messages=2000)),
    # With more keys, the size of the turns would depend on timing.
    "state-messages-per-turn": Case(
        "Stream message, with `messages_per_turn`", Backlog(keys=10, messages=4000), messages_per_turn=1000
    ),
}


class Count(NamedTuple):
    instructions: int
    messages_per_turn: float


def start_sidecar(ground: Ground, worker: SummingWorker, case: Case) -> CountedNode:
    # The first turns are slow, because valgrind translates their code.
    flags = ["--state", "--worker", f"http://127.0.0.1:{worker.port}", "--call-timeout", "60s"]
    flags += [*production_flags(ground), "--replicas", "1"]

    if not case.is_call:
        create_stream(ground)
        flags += ["--consume", "BENCH"]

    return CountedNode(ground, *flags, subcommand=["sidecar"])


def sender(ground: Ground, node: CountedNode, worker: SummingWorker, case: Case) -> Callable[[], None]:
    """Returns the function that sends one pass."""
    keys = [case.load.key(number) for number in range(case.load.messages)]
    calls = [json.dumps({"key": key, "amount": 1}).encode() for key in keys]

    def send_calls() -> None:
        node.send_waves("POST", [("/v1/call/add", call) for call in calls])

    def send_messages() -> None:
        expected = worker.get("totals")["messages"] + case.load.messages

        # The node finds the whole backlog when it wakes.
        with node.stopped():
            publish(ground, case.load)

        wait_for("the backlog is handled", lambda: worker.get("totals")["messages"] >= expected)

    return send_calls if case.is_call else send_messages


def count_case(name: str) -> Count:
    case = CASES[name]

    with Ground() as ground:
        worker = SummingWorker(ground, case.messages_per_turn)
        node = start_sidecar(ground, worker, case)
        wait_for("the first call succeeds", lambda: node.ask("POST", "/v1/call/add", b'{"key":"first","amount":1}'))

        idle_rate = idle_instructions_per_second(node)

        # The first pass creates the keys, and raises the size of batches.
        send = sender(ground, node, worker, case)
        send()
        worker.get("reset")

        instructions = median_instructions(node, send, idle_rate, name)
        totals = worker.get("totals")

    return Count(round(instructions / case.load.messages), totals["messages"] / totals["turns"])


def stateful_table(names: list[str]) -> Iterator[str]:
    yield "| Stateful sidecar | Instructions | Calls or messages per turn |"
    yield "|---|--:|--:|"

    # Valgrind runs a node on one core.
    with ProcessPoolExecutor(2) as pool:
        for name, count in zip(names, pool.map(count_case, names), strict=True):
            verdict = f"{MISSED} {LIMITS[name]:,}" if count.instructions > LIMITS[name] else ""
            yield f"| {CASES[name].title} | {count.instructions:,}{verdict} | {count.messages_per_turn:,.0f} |"
