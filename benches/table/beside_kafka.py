"""Compares stateful sidecars with Kafka Streams. benches/README.md describes the variables that select a part of it."""

import json
import os
import random
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from statistics import median, quantiles
from typing import NamedTuple
from urllib.request import urlopen

from backlog import Backlog, SummingWorker, check_sums, cpu_report, publish, sums_of
from ground import MISSED, PROGRAM, Ground, cpu_seconds, number_in, output
from kafka_streams import KafkaStreams
from pages import build_note, write_block
from rounds import RATE, ROUNDS, ratio_of
from sidecars import attach_sidecar, connect_publisher, create_stream, wait_for_ring
from watchers import open_watch, read_event


class Row(NamedTuple):
    title: str
    ring_messages: int
    # For the ratio of the ring's rate to that of Kafka Streams.
    target: float


# By the number of keys.
RATE_ROWS = {
    1: Row("Sums for 1 key", 1_000_000, 0.10),
    1000: Row("Sums for 1,000 keys", 1_000_000, 0.25),
    400_000: Row("Sums for 400,000 keys", 400_000, 0.24),
}
KAFKA_MESSAGES = 6_000_000
# Of a backlog.
WARM_UP_SHARE = 0.25
RUN_LIMIT_SECONDS = 600

IDLE_MESSAGES = 150
IDLE_WARM_UP_MESSAGES = 20
# The pauses are random, so that the messages do not fall into step with Kafka's commit interval of 100 ms.
LONGEST_PAUSE_MS = 100

ALL_ROWS = [*map(str, RATE_ROWS), "idle"]
ALL_SIDES = ["ring", "kafka"]
ROWS = os.environ.get("ROWS", "").split() or ALL_ROWS
SIDES = os.environ.get("SIDE", "").split() or ALL_SIDES
SCALE = float(os.environ.get("SCALE") or 1)
MESSAGES_PER_TURN = int(os.environ.get("MESSAGES_PER_TURN") or 1000)
IS_WRITING = os.environ.get("WRITE") == "1"


class SummingRing:
    """Three stateful sidecars with summing_worker.js. Their sums grow from run to run."""

    def __init__(self, ground: Ground) -> None:
        self.ground = ground
        self.flags = ["--nats", ground.nats, "--platform", "sums"]
        self.expected: Counter[str] = Counter()
        server_pids = list(ground.started_pids)

        create_stream(ground)
        self.workers = [SummingWorker(ground, MESSAGES_PER_TURN) for _ in range(3)]
        self.ports = [attach_sidecar(ground, "sums", f"m{n}", self.workers[n].port, "--state") for n in range(3)]
        wait_for_ring(ground, "sums", 3)

        self.pids = {
            "sidecars": [ground.supervised_node(pid) for pid in ground.started_pids[-3:]],
            "workers": [worker.pid for worker in self.workers],
            "NATS": server_pids,
        }

    def total(self, name: str) -> int:
        return sum(worker.get("totals")[name] for worker in self.workers)

    def finished_messages(self) -> float:
        pages = [urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10).read().decode() for port in self.ports]
        return sum(number_in(r"consumer_messages_total (\d+)", page) for page in pages)

    def cpu_seconds(self) -> dict[str, float]:
        return {name: sum(map(cpu_seconds, pids)) for name, pids in self.pids.items()}

    def exported_sums(self) -> dict[str, int]:
        file = self.ground.folder / "sums.jsonl"
        output(PROGRAM, "export", file, *self.flags)

        records = map(json.loads, file.read_text().splitlines())
        return {record["key"]: record["state"] for record in records if "state" in record}

    def consume(self, backlog: Backlog) -> float:
        """Resumes the stream, and returns the seconds from the first turn until the last sum is committed."""
        finished_before = self.finished_messages()
        output(PROGRAM, "stream", "resume", *self.flags)

        # The workers' totals cost less to poll than the metrics.
        poll("the backlog is handled", lambda: self.total("messages") >= backlog.messages, 0.02)
        poll("the backlog is finished", lambda: self.finished_messages() >= finished_before + backlog.messages, 0.005)

        # A read waits until its key's state is committed.
        last_key = json.dumps({"key": backlog.key(backlog.messages - 1)}).encode()
        urlopen(f"http://127.0.0.1:{self.ports[0]}/v1/call/sum", last_key, timeout=10).close()
        ended_at = time.monotonic()

        first_turns = [worker.get("totals")["first_turn_micros"] for worker in self.workers]
        return ended_at - float(min(filter(None, first_turns))) / 1e6

    def rate(self, backlog: Backlog) -> float:
        output(PROGRAM, "stream", "pause", *self.flags)
        for worker in self.workers:
            worker.get("reset")

        publish(self.ground, backlog)
        self.expected += sums_of(backlog)
        assert self.total("messages") == 0, "the ring has handled messages during its pause"

        # Otherwise the kernel would write the earlier runs' files during this one.
        os.sync()

        cpu_before = self.cpu_seconds()
        rate = backlog.messages / self.consume(backlog)
        cpu = {name: seconds - cpu_before[name] for name, seconds in self.cpu_seconds().items()}

        check_sums("The ring", self.exported_sums(), self.expected)

        print(
            f"  Ring: {backlog.messages:,} messages at {rate:,.0f}/s,",
            f"{self.total('messages') / self.total('turns'):,.1f} per turn;",
            cpu_report(cpu, backlog),
            flush=True,
        )
        return rate

    def visible_micros(self, messages: int, longest_pause_ms: int) -> list[float]:
        """For each message, the time from publishing until a watch at one node shows its committed sum."""
        publish_one = connect_publisher(self.ground)
        delays = []

        for number in range(messages):
            with open_watch(self.ports[0], f"bench.k{number}", "sum?") as watch:
                time.sleep(random.uniform(0, longest_pause_ms / 1000))

                published_micros = time.monotonic_ns() // 1000
                publish_one(number, {"amount": 1, "at": published_micros})
                read_event(watch)
                delays.append(time.monotonic_ns() / 1000 - published_micros)

        return delays

    def take_handler_micros(self) -> list[float]:
        """For each message since the last call, the time from publishing to the handler."""
        return [delay for worker in self.workers for delay in worker.get("delays")]


def poll(what: str, holds: Callable[[], bool], interval_seconds: float) -> None:
    deadline = time.monotonic() + RUN_LIMIT_SECONDS

    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(what)

        time.sleep(interval_seconds)


def measure_rates(keys: int, peer: KafkaStreams | None) -> dict[str, list[float]]:
    """The sides run in turns, after a shorter round that warms them up."""
    with ExitStack() as stack:
        sides: dict[str, tuple[SummingRing | KafkaStreams, int]] = {}
        if "ring" in SIDES:
            sides["ring"] = (SummingRing(stack.enter_context(Ground())), RATE_ROWS[keys].ring_messages)
        if peer:
            sides["kafka"] = (peer, KAFKA_MESSAGES)

        def run_round(share: float) -> dict[str, float]:
            return {name: side.rate(Backlog(keys, round(size * share))) for name, (side, size) in sides.items()}

        run_round(SCALE * WARM_UP_SHARE)
        rounds = [run_round(SCALE) for _ in range(ROUNDS)]

    return {name: [rates[name] for rates in rounds] for name in sides}


def rate_row(keys: int, peer: KafkaStreams | None) -> str:
    row = RATE_ROWS[keys]
    print(f"{row.title}:", flush=True)

    rates = measure_rates(keys, peer)
    ours, theirs = (RATE.format(median(rates[side])) if side in rates else "" for side in ALL_SIDES)
    ratio = ratio_of(rates["ring"], rates["kafka"]) if ours and theirs else ""

    line = f"| {row.title} | {ours} | Kafka Streams | {theirs} | {ratio} |"
    print(line, flush=True)

    if ratio:
        exact = median(one / other for one, other in zip(rates["ring"], rates["kafka"], strict=True))
        print(f"  Ratio {exact:.3f}, target {row.target:.2f}{MISSED if exact < row.target else ''}", flush=True)

    return line


def delay_row(title: str, micros: list[float]) -> str:
    p99 = quantiles(micros, n=100, method="inclusive")[98]
    line = f"| {title} | {median(micros) / 1000:,.2f} ms | {p99 / 1000:,.2f} ms |"
    print(line, flush=True)

    return line


def idle_rows(peer: KafkaStreams | None) -> list[str]:
    """The percentiles are those of all rounds' messages."""
    print("Time from publishing, as the median and the 99th percentile:", flush=True)
    messages = max(10, round(IDLE_MESSAGES * SCALE))
    handler: list[float] = []
    ours: list[float] = []
    theirs: list[float] = []

    with ExitStack() as stack:
        ring = SummingRing(stack.enter_context(Ground())) if "ring" in SIDES else None
        if ring:
            ring.visible_micros(IDLE_WARM_UP_MESSAGES, LONGEST_PAUSE_MS)
            ring.take_handler_micros()

        for _ in range(ROUNDS):
            if ring:
                ours += ring.visible_micros(messages, LONGEST_PAUSE_MS)
                handler += ring.take_handler_micros()
            if peer:
                theirs += peer.visible_micros(messages, LONGEST_PAUSE_MS)

    delays = {
        "The ring's handler runs": handler,
        "A watch of the ring shows the sum": ours,
        "A reader of Kafka's changelog sees the sum": theirs,
    }
    return [delay_row(title, micros) for title, micros in delays.items() if micros]


def start_kafka(ground: Ground) -> KafkaStreams:
    """The brokers' JVMs reach their full speed only after about ten million messages. Many keys load them the most."""
    print("Warming up the JVMs:", flush=True)
    peer = KafkaStreams(ground)

    for _ in range(2):
        peer.rate(Backlog(max(RATE_ROWS), round(KAFKA_MESSAGES * SCALE)))

    return peer


def check_selection() -> None:
    if not {*ROWS} <= {*ALL_ROWS} or not {*SIDES} <= {*ALL_SIDES}:
        sys.exit(f"ROWS may have {', '.join(ALL_ROWS)}, and SIDE may be {' or '.join(ALL_SIDES)}")

    if IS_WRITING and (ROWS, SIDES, SCALE, MESSAGES_PER_TURN) != (ALL_ROWS, ALL_SIDES, 1, 1000):
        sys.exit("WRITE=1 needs the complete comparison: unset ROWS, SIDE, SCALE and MESSAGES_PER_TURN")


def kafka() -> None:
    check_selection()

    with ExitStack() as stack:
        peer = start_kafka(stack.enter_context(Ground())) if "kafka" in SIDES else None
        rates = [rate_row(keys, peer) for keys in RATE_ROWS if str(keys) in ROWS]
        delays = idle_rows(peer) if "idle" in ROWS else []

    if IS_WRITING:
        head = [f"| Measurement | Result | Baseline | Baseline result | Ratio (rounds: {ROUNDS}) |", "|---" * 5 + "|"]
        write_block("kafka", [*head, *rates, "", build_note()])

        head = ["| Time from publishing until | Median | 99th percentile |", "|---|--:|--:|"]
        write_block("kafka-idle", [*head, *delays, "", build_note()])
