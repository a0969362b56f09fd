"""Measures stateful rings beside their baselines. Arguments select parts: see PARTS."""

import json
import os
import re
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from itertools import cycle
from statistics import median, quantiles
from typing import Any
from urllib.request import urlopen

from ground import (
    BARE,
    HERE,
    PROGRAM,
    ROOT,
    Ground,
    ProductionGround,
    Ring,
    cpu_seconds,
    free_port,
    kill_descendants,
    number_in,
    output,
    resident_bytes,
    wait_for,
)
from pages import report
from restate import start_restate
from rounds import MICROS, ROUNDS, compare
from sidecars import create_stream, production_flags, require_quorum, wait_for_ring
from state_disk import disk, starts
from watchers import connect, encode_call, open_watch, read_event, read_reply, watching

SECONDS = 2
# Each key is read three times.
IDLE_SECONDS = 90
BASELINE = os.environ.get("BASELINE")
CALL = '{"key":"key-%d","by":1}'
TIMED_CALL = '{"key":"key-%d","timed":true}'
STRAY_CALLS_PER_SECOND = 50
PARKED_JOBS = 10_000
STREAMING_JOBS = 100
REPORTS_PER_JOB = 50
CHAT_WATCHERS = 1000
CHAT_MESSAGES = 80
CHAT_MESSAGE_BYTES = 500
CHAT_INTERVAL_SECONDS = 0.5
TURN = '{"key":"key-%d","id":"0123456789abcdef0123456789abcdef","timer":null,"body":{"key":"key-1","by":1},"state":7}'


def post_rate(port: int, path: str, connections: int, keys: int, body: str) -> float:
    load = ["-t1", f"-c{connections}", f"-d{SECONDS}s", "-s", HERE / "calls.lua"]
    summary = output("wrk", *load, f"http://127.0.0.1:{port}{path}", "--", keys, body)
    if "Non-2xx" in summary or "Socket errors" in summary:
        raise OSError(summary)

    return number_in(r"Requests/sec:\s+([\d.]+)", summary)


def start_sidecars(
    ground: Ground, ring: str, example: str, *flags: str, program: str = PROGRAM
) -> dict[str, tuple[int, int]]:
    """Returns the ports of each sidecar and its worker. In a cluster, each sidecar has its own NATS server."""
    ports = {f"w{number}": (free_port(), free_port()) for number in range(3)}
    servers = cycle(ground.nats.split(","))

    for name, (port, worker_port) in ports.items():
        node = ["--nats", next(servers), "--platform", ring, "--node", name, "--http", f":{port}"]
        if "--state" in flags:
            node += production_flags(ground, *flags)

        worker = ["--worker", f"http://127.0.0.1:{worker_port}", "--", "node", ROOT / "examples/workers" / example]
        supervisor_pid = ground.start(program, "sidecar", *node, *flags, *worker)

        # A node that outlives its supervisor drains, and writes into the folder while that is removed.
        ground.callback(kill_descendants, supervisor_pid)

    wait_for_ring(ground, ring, 3)
    return ports


def owner_of_hot_key(ground: Ground, ring: str) -> str:
    lookup = output(PROGRAM, "owner", "key-1", "--json", "--nats", ground.nats, "--platform", ring)
    return str(json.loads(lookup)["owner"])


def sidecars() -> None:
    with Ground() as ground:
        stateful = start_sidecars(ground, "stateful", "stateful.js", "--state")
        plain = start_sidecars(ground, "plain", "counter.js")
        compare(
            "Calls to the example `stateful.js`",
            lambda: post_rate(stateful["w0"][0], "/v1/call/add", 64, 1000, CALL),
            "A sidecar without `--state`",
            lambda: post_rate(plain["w0"][0], "/v1/call/add", 64, 1000, CALL),
        )

        owner = owner_of_hot_key(ground, "stateful")
        other = next(name for name in stateful if name != owner)

        def hot_key(through: str) -> None:
            compare(
                f"Calls for one key, at {'its owner' if through == owner else 'another node'}",
                lambda: post_rate(stateful[through][0], "/v1/call/add", 64, 1, CALL),
                "The worker alone, one call at a time",
                lambda: post_rate(stateful[owner][1], "/call/add", 1, 1, TURN),
            )

        hot_key(owner)
        hot_key(other)


class RustRing:
    """Three nodes with a Rust handler."""

    def __init__(self, ground: Ground, name: str, keys: int, program: str = BARE) -> None:
        self.program = program
        self.ground, self.name, self.keys, self.kills = ground, name, keys, 0
        self.pids = [self.start(number) for number in range(3)]
        wait_for_ring(ground, name, 3)
        require_quorum(ground, name)

    def start(self, number: int) -> int:
        data_dir = self.ground.folder / f"{self.name}-{number}"
        return self.ground.start(self.program, "state", "node", self.ground.nats, self.name, f"n{number}", data_dir)

    def run(self, program: str, *arguments: object) -> str:
        return output(BARE, "state", program, self.ground.nats, self.name, *arguments)

    def rate(self) -> float:
        return float(self.run("add", self.keys, SECONDS))

    def fill(self) -> float:
        """Returns the growth of resident memory for each key and replica."""
        before = sum(map(resident_bytes, self.pids))
        self.run("fill", self.keys)
        return (sum(map(resident_bytes, self.pids)) - before) / 3 / self.keys

    def failover(self) -> float:
        """Kills each node in turn, and restarts it."""
        number = self.kills % 3
        self.kills += 1
        seconds = float(self.run("recover", self.pids[number]))

        self.pids[number] = self.start(number)
        wait_for("the node has joined", lambda: "active" in self.state_of(number))
        wait_for_ring(self.ground, self.name, 3)
        # Varies the time since the last heartbeat.
        time.sleep(self.kills / 10)

        return seconds

    def state_of(self, number: int) -> str:
        status = json.loads(output(PROGRAM, "status", "--json", "--nats", self.ground.nats, "--platform", self.name))
        return str([node["state"] for node in status["nodes"] if node["node"] == f"n{number}"])


def library() -> None:
    with Ground() as ground:
        stateful = RustRing(ground, "stateful", 1000)
        cache = Ring(ground, 3, with_log=True)
        quorum = ["--consistency", "quorum"]
        compare(
            "Library calls to a Rust handler",
            stateful.rate,
            "`quorum` writes to a cache with a log",
            lambda: cache.bench(64, *quorum, writes=True, keys=1000)["per_second"],
        )


def scale() -> None:
    with Ground() as ground:
        large = RustRing(ground, "large", 1_000_000)
        small = RustRing(ground, "small", 100_000)

        report("Memory of a key with a timer, per replica, among 1,000,000", f"{large.fill():.0f} bytes")
        small.fill()

        compare("Library calls with 1,000,000 keys", large.rate, "With 100,000 keys", small.rate)
        compare("Failover with 1,000,000 keys", large.failover, "With 100,000 keys", small.failover, "{:.1f} s")


class AnyBank:
    """Workers that count their debits and credits."""

    port: int
    worker_ports: list[int]
    # The path of an operation, as calls.lua takes it.
    call_path: str

    def reports(self, path: str = "totals") -> list[Any]:
        return [json.load(urlopen(f"http://127.0.0.1:{port}/{path}", timeout=10)) for port in self.worker_ports]

    def total(self, name: str) -> int:
        return sum(totals[name] for totals in self.reports())

    def call_rate(self, operation: str = "add", body: str = CALL, callers: int = 64) -> float:
        return post_rate(self.port, self.call_path.format(operation), callers, 1000, body)

    def transfer_rate(self, operation: str, body: str = CALL) -> float:
        """Counts until every debit has had its credit."""
        credits_before = self.total("credits")
        started_at = time.monotonic()
        self.call_rate(operation, body)

        while (credits := self.total("credits")) < self.total("debits"):
            assert time.monotonic() < started_at + 60, "some credits are missing"
            time.sleep(0.01)

        return (credits - credits_before) / (time.monotonic() - started_at)


class RestateBank(AnyBank):
    call_path = "/account/key-NUMBER/{}"

    def __init__(self, ground: Ground, syncs: bool) -> None:
        self.port, totals_port = start_restate(ground, syncs)
        self.worker_ports = [totals_port]


class Bank(AnyBank):
    """Three sidecars with the worker bank.js."""

    call_path = "/v1/call/{}"

    def __init__(self, ground: Ground, ring: str, *flags: str, program: str = PROGRAM) -> None:
        ports = start_sidecars(ground, ring, str(HERE / "bank.js"), "--state", *flags, program=program)
        self.ports = {name: port for name, (port, _) in ports.items()}
        self.port = self.ports["w0"]
        self.supervisor_pid = ground.started_pids[-len(ports)]
        self.worker_ports = [worker_port for _, worker_port in ports.values()]

    def take_delays(self) -> list[float]:
        return [delay for delays in self.reports("delays") for delay in delays]

    def call_micros(self, operation: str = "add") -> float:
        """The median of calls with pauses between them."""
        durations = []

        with connect(self.port) as connection:
            for key in range(1, 1000, 5):
                request = encode_call(operation, f"key-{key}")

                sent_at = time.monotonic()
                connection.sendall(request)
                read_reply(connection)
                durations.append(time.monotonic() - sent_at)

                time.sleep(0.005)

        return median(durations) * 1e6

    def delay_micros(self, operation: str) -> float:
        """Until a send's turn or a job. It counts from the end of the first handler, so it includes that commit."""
        self.call_micros(operation)
        return float(median(self.take_delays()))

    def loaded_send_micros(self) -> float:
        """The 99th percentile of the same delay, under full load."""
        self.transfer_rate("send", TIMED_CALL)
        return quantiles(self.take_delays(), n=100)[98]

    def call_stray(self, connection: HTTPConnection, number: int, sends: int) -> bool:
        """Returns whether the sends to the failing key were accepted."""
        connection.request("POST", "/v1/call/stray", json.dumps({"key": f"key-{1 + number % 1000}", "count": sends}))
        response = connection.getresponse()
        body = response.read().decode()

        assert response.status == 200 or "key 'failing' is full" in body, body
        return response.status == 200

    def fill_failing_key(self) -> None:
        connection = HTTPConnection("127.0.0.1", self.port, timeout=10)

        for number in range(1000):
            if not self.call_stray(connection, number, 500):
                time.sleep(1)

                if not self.call_stray(connection, number, 500):
                    return

        raise OSError("the failing key has not become full")

    @contextmanager
    def stray_calls(self) -> Iterator[None]:
        """Keeps trying to send to the failing key."""
        connection = HTTPConnection("127.0.0.1", self.port, timeout=10)
        is_done = threading.Event()
        started_at = time.monotonic()

        def call() -> None:
            number = 0
            while not is_done.wait(started_at + number / STRAY_CALLS_PER_SECOND - time.monotonic()):
                self.call_stray(connection, number, 1)
                number += 1

        with ThreadPoolExecutor() as threads:
            caller = threads.submit(call)

            try:
                yield
            finally:
                is_done.set()
                caller.result()

    def start_jobs(self, operation: str, key: str, count: int) -> None:
        body = json.dumps({"key": key, "count": count}).encode()
        urlopen(f"http://127.0.0.1:{self.port}/v1/call/{operation}", body, timeout=10).close()

    def park_jobs(self) -> None:
        for number in range(1, 1001):
            self.start_jobs("park", f"parked-{number}", PARKED_JOBS // 1000)

        wait_for("all jobs are running", lambda: self.total("parked") == PARKED_JOBS)

    def progress_delays_ms(self) -> list[float]:
        """One for each progress that has reached its watcher."""
        keys = [f"streaming-{number}" for number in range(STREAMING_JOBS)]
        results = self.total("credits") + len(keys)
        started_micros = time.monotonic() * 1e6

        with watching(self.port, keys) as chunks:
            for key in keys:
                self.start_jobs("stream", key, REPORTS_PER_JOB)

            wait_for("all jobs have ended", lambda: self.total("credits") == results)

        events = [(at, int(micros)) for at, chunk in chunks for micros in re.findall(rb"data: (\d+)\n", chunk)]
        return [at * 1e3 - micros / 1e3 for at, micros in events if micros > started_micros]

    def event_micros(self) -> float:
        """The median time from a call's reply to the event."""
        delays = []

        with connect(self.port) as connection:
            for number in range(1, 1000, 5):
                with open_watch(self.port, f"key-{number}") as watch:
                    time.sleep(0.005)
                    connection.sendall(encode_call("add", f"key-{number}"))
                    read_reply(connection)

                    replied_at = time.monotonic()
                    read_event(watch)
                    delays.append(time.monotonic() - replied_at)

        return median(delays) * 1e6

    def hot_key_rate(self, watchers: int) -> float:
        with watching(self.port, ["key-1"] * watchers) as events:
            rate = post_rate(self.port, "/v1/call/add", 64, 1, CALL)

        assert len(events) >= watchers * SECONDS, "the watchers got less than an event per second"
        return rate


def watches() -> None:
    with Ground() as ground:
        bank = Bank(ground, "watches")
        bank.port = bank.ports[owner_of_hot_key(ground, "watches")]

        compare("Time from a call's reply to its watch event", bank.event_micros, "One call", bank.call_micros, MICROS)
        compare(
            "Calls to a key with 1,000 equal watchers at its owner",
            lambda: bank.hot_key_rate(1000),
            "No watchers",
            lambda: bank.hot_key_rate(0),
        )

    with Ground() as ground:
        bank = Bank(ground, "idle")
        pid = ground.supervised_node(bank.supervisor_pid)

        with watching(bank.port, (f"key-{number}" for number in range(10_000))):
            seconds_before = cpu_seconds(pid)
            time.sleep(IDLE_SECONDS)

            cores = (cpu_seconds(pid) - seconds_before) / IDLE_SECONDS
            usage = f"{resident_bytes(pid) / 2**20:.0f} MiB and {cores:.2f} cores"
            report("One of three nodes with 10,000 idle watches of different keys", usage)


def cursors() -> None:
    """The watchers are spread over all nodes. The time includes a periodic read."""
    with Ground() as ground, ExitStack() as stack:
        ports = start_sidecars(ground, "chat", str(HERE / "chat.js"), "--state")
        nodes = [port for port, _ in ports.values()]

        def total_reads() -> int:
            urls = [f"http://127.0.0.1:{worker_port}/totals" for _, worker_port in ports.values()]
            return sum(json.load(urlopen(url, timeout=10))["reads"] for url in urls)

        rooms = [["room"] * len(range(index, CHAT_WATCHERS, len(nodes))) for index in range(len(nodes))]
        received = [
            stack.enter_context(watching(port, keys, "messages?cursor=null&"))
            for port, keys in zip(nodes, rooms, strict=True)
        ]

        reads_before = total_reads()
        message = json.dumps({"key": "room", "text": "~" * CHAT_MESSAGE_BYTES}).encode()

        for _ in range(CHAT_MESSAGES):
            urlopen(f"http://127.0.0.1:{nodes[0]}/v1/call/say", message, timeout=10).close()
            time.sleep(CHAT_INTERVAL_SECONDS)

        def chunks() -> list[bytes]:
            return [chunk for node_chunks in received for _, chunk in node_chunks]

        text_bytes = CHAT_WATCHERS * CHAT_MESSAGES * CHAT_MESSAGE_BYTES
        wait_for("each message has arrived once", lambda: sum(chunk.count(b"~") for chunk in chunks()) == text_bytes)

        report(
            "Bytes that each of 1,000 watchers with a cursor receives, per byte of new messages of 500 bytes",
            f"{sum(map(len, chunks())) / text_bytes:.2f}",
        )
        report(
            "Reads for those watchers, per message and watching node, at two messages a second",
            f"{(total_reads() - reads_before) / CHAT_MESSAGES / len(nodes):.2f}",
        )


def sends() -> None:
    """The transfers through a stream use the program in BASELINE, if that is set."""
    with Ground() as ground:
        create_stream(ground)
        flags = ["--consume", "BENCH", "--message-key", "json:to", "--publish", "bench.credit"]
        with_stream = Bank(ground, "stream", *flags, program=f"{BASELINE}/nats-ring" if BASELINE else PROGRAM)
        with_sends = Bank(ground, "sends")

        compare(
            "Completed transfers by sends",
            lambda: with_sends.transfer_rate("send"),
            "The same through a stream",
            lambda: with_stream.transfer_rate("publish"),
        )
        compare(
            "Time from a handler to its send's handler",
            lambda: with_sends.delay_micros("send"),
            "One call",
            with_sends.call_micros,
            MICROS,
        )


def isolation() -> None:
    with Ground() as ground:
        congested = Bank(ground, "congested")
        healthy = Bank(ground, "healthy")
        congested.fill_failing_key()

        def beside_failing_key(measure: Callable[[], float]) -> float:
            with congested.stray_calls():
                return measure()

        compare(
            "Completed transfers beside a full key",
            lambda: beside_failing_key(lambda: congested.transfer_rate("send")),
            "No full key",
            lambda: healthy.transfer_rate("send"),
        )
        compare(
            "99th percentile of their sends' delay, under full load",
            lambda: beside_failing_key(congested.loaded_send_micros),
            "No full key",
            healthy.loaded_send_micros,
            MICROS,
        )


def jobs() -> None:
    with Ground() as ground:
        bank = Bank(ground, "jobs")

        compare(
            "Time from a handler to its job's handler",
            lambda: bank.delay_micros("job"),
            "One call",
            bank.call_micros,
            MICROS,
        )
        compare("Completed jobs", lambda: bank.transfer_rate("job"), "Calls", bank.call_rate)

        delays = [delay for _ in range(ROUNDS) for delay in bank.progress_delays_ms()]
        print(f"{len(delays):,} of {ROUNDS * STREAMING_JOBS * REPORTS_PER_JOB:,} reports reached their watcher")
        report(
            "Time from a job's progress to its watcher, with 100 jobs that each report 10 times a second",
            f"{median(delays):.1f} ms, and {quantiles(delays, n=100)[98]:.0f} ms at the 99th percentile",
        )

        parked = Bank(ground, "parked")
        parked.park_jobs()
        compare("Calls while 10,000 running jobs wait", parked.call_rate, "No jobs", bank.call_rate)
        assert parked.total("parked") == PARKED_JOBS


def warm_up(*banks: AnyBank) -> None:
    """Node.js needs some seconds to optimise Restate's SDK."""
    for bank in banks:
        for operation in ("add", "send", "job") * 2:
            bank.transfer_rate(operation)


def restate() -> None:
    with ProductionGround() as ground:
        ours = Bank(ground, "ours")
        theirs = RestateBank(ground, syncs=False)
        warm_up(ours, theirs)

        def beside_restate(name: str, measure: Callable[[AnyBank], float]) -> None:
            compare(name, lambda: measure(ours), "Restate, without fsync", lambda: measure(theirs))

        beside_restate("Calls to a Node.js counter", AnyBank.call_rate)
        beside_restate("The same, one call at a time", lambda bank: bank.call_rate(callers=1))
        beside_restate("Completed transfers, each a call and a send", lambda bank: bank.transfer_rate("send"))
        beside_restate("Completed jobs, each with its call and its result", lambda bank: bank.transfer_rate("job"))

    with ProductionGround() as ground:
        ours = Bank(ground, "ours", "--sync")
        theirs = RestateBank(ground, syncs=True)
        warm_up(ours, theirs)

        compare("Calls with `--sync`", ours.call_rate, "Restate, with fsync", theirs.call_rate)


def memory() -> None:
    for name, program in (("sends", "pass"), ("jobs", "work")):
        with Ground() as ground:
            ring = RustRing(ground, "memory", 1000)
            rates = []
            sizes_mib = []

            for _ in range(10):
                rates.append(float(ring.run(program, 100)))
                sizes_mib.append(sum(map(resident_bytes, ring.pids)) / 3 / 2**20)

            report(
                f"A node with Rust handlers after 100,000 and 1,000,000 {name}",
                f"{sizes_mib[0]:.0f} and {sizes_mib[-1]:.0f} MiB, at {median(rates):,.0f}/s",
            )


def release() -> None:
    """Compares this build with another, whose programs are in the folder BASELINE."""
    with Ground() as ground:
        ours = start_sidecars(ground, "ours", "stateful.js", "--state")
        theirs = start_sidecars(ground, "theirs", "stateful.js", "--state", program=f"{BASELINE}/nats-ring")

        def rate(ring: str, ports: dict[str, tuple[int, int]], keys: int) -> Callable[[], float]:
            port = ports[owner_of_hot_key(ground, ring)][0]
            return lambda: post_rate(port, "/v1/call/add", 64, keys, CALL)

        for keys in (1000, 1):
            compare(f"Node.js, {keys} keys", rate("ours", ours, keys), "BASELINE", rate("theirs", theirs, keys))

    with Ground() as ground:
        our_bank = Bank(ground, "ours")
        their_bank = Bank(ground, "theirs", program=f"{BASELINE}/nats-ring")
        compare(
            "Transfers", lambda: our_bank.transfer_rate("send"), "BASELINE", lambda: their_bank.transfer_rate("send")
        )

    for keys in (1000, 100_000):
        with Ground() as ground:
            our_ring = RustRing(ground, "ours", keys)
            their_ring = RustRing(ground, "theirs", keys, f"{BASELINE}/bare")
            compare(f"Calls to a Rust handler, {keys} keys", our_ring.rate, "BASELINE", their_ring.rate)


PARTS = {
    part.__name__: part
    for part in (restate, sidecars, library, scale, sends, isolation, jobs, watches, cursors, memory, disk, starts)
}
if BASELINE:
    PARTS["release"] = release

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
