"""Measures stream consumers and the sidecar beside their baselines. Arguments select parts: see PARTS."""

import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import NamedTuple
from urllib.request import urlopen

from beside_kafka import kafka
from ground import BARE, HERE, PROGRAM, ROOT, Ground, cpu_seconds, free_port, number_in, output, wait_for
from pages import report
from rounds import MICROS, RATE, ROUNDS, compare, ratio_of, report_rounds
from sidecars import attach_sidecar, connect_publisher, create_stream, require_quorum, wait_for_ring

BACKLOG = 300_000
# A slower contender is stopped after this long, and rated by the messages that it has handled.
TURN_SECONDS = 10
# Its example has one transaction per message.
RELEASE_WITHOUT_BATCHES = "6eb1994"
CALL_KINDS = {
    "library": "Time of a library call to a worker",
    "three.get": "Time of a plain NATS call to a worker",
    "one.get": "The same in a ring of one node",
    "relay": "The same through a bare relay, without a ring",
}
PLAIN_RUST = "One async-nats consumer"
PLAIN_NODE = "One nats.js consumer"


class Member:
    """A process that prints how many messages it has handled."""

    def __init__(self, ground: Ground, *command: object) -> None:
        self.log = Path(tempfile.mkdtemp(dir=ground.folder)) / "counts"
        with self.log.open("w") as log:
            self.process = ground.enter_context(subprocess.Popen(list(map(str, command)), stdout=log))
        ground.callback(self.process.kill)
        wait_for(str(command), self.log.read_text)

    def count(self) -> int:
        return int(self.log.read_text().rsplit("\n", 2)[-2])


class Turn(NamedTuple):
    """How one contender did on one backlog."""

    rate: float
    server_cpu_micros: float


def handled(members: list[Member]) -> int:
    return sum(member.count() for member in members)


def wait_for_count(members: list[Member], count: int, seconds: float) -> bool:
    deadline = time.monotonic() + seconds
    while handled(members) < count and time.monotonic() < deadline:
        time.sleep(0.01)
    return handled(members) >= count


def start_ring(ground: Ground) -> list[Member]:
    members = [Member(ground, BARE, "workers", "member", ground.nats, "ring", f"m{n}", 0) for n in range(3)]
    wait_for_ring(ground, "ring", 3)
    output(BARE, "workers", "publish", ground.nats, 1000)
    assert wait_for_count(members, 1000, 60)
    return members


def spread(values: list[float], digits: int = 2) -> str:
    return f"{median(values):,.{digits}f} ({min(values):,.{digits}f} to {max(values):,.{digits}f})"


def server_cpu_seconds(ground: Ground) -> float:
    return cpu_seconds(int(output("pgrep", "-f", f"nats-server.*{ground.folder}")))


def start_sidecar(ground: Ground, name: str) -> Member:
    port = free_port()
    worker = Member(ground, BARE, "workers", "worker", port)
    attach_sidecar(ground, "sidecar", name, port)

    return worker


def wait_until_idle(members: list[Member]) -> None:
    """A contender that was stopped still works through the messages that it has buffered."""
    while wait_for_count(members, handled(members) + 1, 0.3):
        pass


def take_turn(ground: Ground, name: str, members: list[Member]) -> Turn:
    """Resumes a paused contender for one backlog."""
    before = handled(members)
    start = time.time() + 1
    output(BARE, "workers", "pause", ground.nats, name, start)

    cpu_before = server_cpu_seconds(ground)
    wait_for_count(members, before + BACKLOG, TURN_SECONDS + 1)
    rate = (handled(members) - before) / (time.time() - start)

    output(BARE, "workers", "pause", ground.nats, name, time.time() + 3600)
    wait_until_idle(members)

    return Turn(rate, (server_cpu_seconds(ground) - cpu_before) * 1e6 / (handled(members) - before))


def report_turns(name: str, turns: list[Turn], beside: str, plain: list[Turn]) -> None:
    rates, plain_rates = ([turn.rate for turn in side] for side in (turns, plain))
    cpu = median(ours.server_cpu_micros / theirs.server_cpu_micros for ours, theirs in zip(turns, plain, strict=True))

    result = [RATE.format(median(rates)), f"{cpu:.2f}"]
    report(name, *result, beside, RATE.format(median(plain_rates)), ratio_of(rates, plain_rates))


def take_turns(ground: Ground, contenders: dict[str, list[Member]]) -> dict[str, list[Turn]]:
    """The contenders take turns on one backlog. The others' JetStream consumers are paused meanwhile."""
    if "plain" not in contenders:
        contenders["plain"] = [Member(ground, BARE, "workers", "plain", ground.nats)]

    assert all(wait_for_count(members, 1000, 60) for members in contenders.values())
    output(BARE, "workers", "pause", ground.nats, "", time.time() + 3600)

    turns: dict[str, list[Turn]] = {name: [] for name in contenders}

    for _ in range(ROUNDS):
        counts = {name: handled(members) for name, members in contenders.items()}
        output(BARE, "workers", "publish", ground.nats, BACKLOG)

        for name, members in contenders.items():
            assert handled(members) == counts[name], f"{name} ran out of turn"
            turns[name].append(take_turn(ground, name, members))

    return turns


def throughput() -> None:
    with Ground() as ground:
        create_stream(ground)
        command = [BARE, "workers", "stateful", ground.nats, "state"]
        stateful = [Member(ground, *command, f"m{n}", ground.folder / f"state-{n}") for n in range(3)]
        sidecars = [start_sidecar(ground, f"m{n}") for n in range(3)]
        wait_for_ring(ground, "state", 3)
        wait_for_ring(ground, "sidecar", 3)
        require_quorum(ground, "state")

        turns = take_turns(ground, {"ring": start_ring(ground), "state": stateful, "sidecar": sidecars})

    report_turns("Messages to library nodes", turns["ring"], PLAIN_RUST, turns["plain"])
    report_turns("Messages to library nodes with state", turns["state"], PLAIN_RUST, turns["plain"])
    report_turns("Messages to Rust workers, without batches", turns["sidecar"], PLAIN_RUST, turns["plain"])


def start_node_workers(ground: Ground, ring: str, batch: int, *flags: str) -> dict[int, Member]:
    """Three sidecars with Node.js workers. Returns those by their ports."""
    workers = {}

    for number in range(3):
        port = free_port()
        workers[port] = Member(ground, "node", HERE / "counting_worker.js", port, batch, *flags)
        attach_sidecar(ground, ring, f"m{number}", port, *flags)

    wait_for_ring(ground, ring, 3)
    return workers


def batches() -> None:
    with Ground() as ground:
        create_stream(ground)
        client = f"NODE_PATH={ROOT}/target/clients/javascript/node_modules"

        contenders = {
            "batches": list(start_node_workers(ground, "batches", 500).values()),
            "state": list(start_node_workers(ground, "state", 500, "--state").values()),
            "plain": [Member(ground, "env", client, "node", HERE / "plain_consumer.cjs", ground.nats)],
        }

        output(BARE, "workers", "publish", ground.nats, 1000)
        turns = take_turns(ground, contenders)

    report_turns("Messages to Node.js workers, in batches", turns["batches"], PLAIN_NODE, turns["plain"])
    report_turns("Messages to Node.js workers with `--state`", turns["state"], PLAIN_NODE, turns["plain"])


def sqlite_rate(ground: Ground, source: str, backlog: int) -> Callable[[], float]:
    """Starts one sidecar for this version of the example, and returns a function that times one backlog."""
    create_stream(ground)
    worker_port = free_port()
    ground.start("env", f"PORT={worker_port}", f"DATABASE={ground.folder}/totals.db", sys.executable, "-c", source)

    port = attach_sidecar(ground, "ring", "m", worker_port)
    wait_for_ring(ground, "ring", 1)

    def count() -> float:
        metrics = urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10).read().decode()
        return number_in(r"consumer_messages_total (\d+)", metrics)

    def rate() -> float:
        expected = count() + backlog
        start = time.time() + 2
        output(BARE, "workers", "pause", ground.nats, "ring", start)

        publish = connect_publisher(ground)
        for number in range(backlog):
            publish(number % 1000, {"amount": 1, "padding": "v" * 72})

        wait_for("the backlog is handled", lambda: count() >= expected)
        return backlog / (time.time() - start)

    return rate


def sqlite() -> None:
    example = "examples/workers/consumer.py"
    earlier_source = output("git", "-C", ROOT, "show", f"{RELEASE_WITHOUT_BATCHES}:{example}")

    with Ground() as ours, Ground() as theirs:
        compare(
            "`consumer.py` on one node",
            sqlite_rate(ours, (ROOT / example).read_text(), 30_000),
            "One SQLite transaction per message",
            sqlite_rate(theirs, earlier_source, 1000),
        )


def idle_micros(ground: Ground, batch: int, *flags: str) -> Callable[[], float]:
    """Returns a function that measures the median time from a message's publication to its handler."""
    create_stream(ground)
    ports = start_node_workers(ground, "ring", batch, *flags)

    def measure() -> float:
        publish = connect_publisher(ground)
        for key in range(50):
            publish(key, {"at": time.monotonic_ns() // 1000})
            time.sleep(0.023)

        reports = [json.load(urlopen(f"http://127.0.0.1:{port}/delays", timeout=10)) for port in ports]
        return float(median(delay for report in reports for delay in report))

    return measure


def idle() -> None:
    for flags in ([], ["--state"]):
        with Ground() as ours, Ground() as theirs:
            name = "Time from publishing to the handler, when idle" + (", with `--state`" if flags else "")
            compare(name, idle_micros(ours, 500, *flags), "Without batches", idle_micros(theirs, 0, *flags), MICROS)


def alternate(contenders: dict[str, tuple[Ground, list[Member]]]) -> dict[str, list[Turn]]:
    """Like `take_turns`, for contenders that each have their own server."""
    turns: dict[str, list[Turn]] = {name: [] for name in contenders}

    for _ in range(ROUNDS):
        for name, (ground, members) in contenders.items():
            output(BARE, "workers", "pause", ground.nats, name, time.time() + 3600)
            output(BARE, "workers", "publish", ground.nats, BACKLOG)
            turns[name].append(take_turn(ground, name, members))

    return turns


def start_pcgroups(ground: Ground) -> list[Member]:
    """One partition per member is the fastest layout, because the server is slow with many filters."""
    create_stream(ground)
    output(PROGRAM, "prepare-stream", "BENCH", "--partitions", 3, "--nats", ground.nats)

    members = [Member(ground, "pcgroups-member", ground.nats, "pcgroups", f"m{n}") for n in (1, 2, 3)]
    output(BARE, "workers", "publish", ground.nats, 1000)
    assert wait_for_count(members, 1000, 60)

    return members


def prepared() -> None:
    with Ground() as ours, Ground() as theirs:
        create_stream(ours)
        output(PROGRAM, "prepare-stream", "BENCH", "--nats", ours.nats)

        turns = alternate({"ring": (ours, start_ring(ours)), "pcgroups": (theirs, start_pcgroups(theirs))})

    report_turns("Library nodes, prepared stream", turns["ring"], "Three `pcgroups` members", turns["pcgroups"])


def retention() -> None:
    """A work queue allows one consumer, and on an interest stream only the last consumer deletes."""
    for kind, beside in [("interest", PLAIN_RUST), ("workqueue", f"{PLAIN_RUST}, acknowledging each")]:
        with Ground() as ours, Ground() as theirs:
            create_stream(ours, kind.removesuffix("queue"))
            create_stream(theirs, kind.removesuffix("queue"))

            plain = [Member(theirs, BARE, "workers", "plain", theirs.nats)]
            turns = alternate({"ring": (ours, start_ring(ours)), "plain": (theirs, plain)})

        report_turns(f"Library nodes, `{kind}` retention", turns["ring"], beside, turns["plain"])


def calls() -> None:
    with Ground() as ground:
        ground.start(BARE, "respond", ground.nats, 0)
        bare_port, _ = ground.listening(BARE, "workers", "worker")
        ground.start(BARE, "workers", "relay", ground.nats, bare_port)
        for ring, nodes in [("one", 1), ("three", 3)]:
            for number in range(nodes):
                port, _ = ground.listening(BARE, "workers", "worker")
                node = ["--platform", ring, "--node", f"w{number}", "--http", f":{free_port()}"]
                ground.start(PROGRAM, "sidecar", "--nats", ground.nats, "--worker", f"http://127.0.0.1:{port}", *node)
            wait_for_ring(ground, ring, nodes)
        rounds = [json.loads(output(BARE, "workers", "calls", ground.nats, bare_port)) for _ in range(ROUNDS)]

    bare = [times["bare.0"] + times["http"] for times in rounds]

    for kind, name in CALL_KINDS.items():
        report_rounds(name, [times[kind] for times in rounds], "A bare NATS and HTTP request", bare, MICROS)


def failover() -> None:
    """Times from the kill until a later message of every key is handled. Each member is the victim in turn."""
    seconds = []
    for number in range(max(ROUNDS, 3)):
        with Ground() as ground:
            create_stream(ground)
            members = start_ring(ground)
            # Lets the last acknowledgements go out, and varies the time since the last heartbeat.
            time.sleep(1 + number / 10)
            members.pop(number % 3).process.kill()
            killed_at, before = time.monotonic(), handled(members)
            output(BARE, "workers", "publish", ground.nats, 1000)
            assert wait_for_count(members, before + 1000, 60)
            seconds.append(time.monotonic() - killed_at)

    report("Seconds until processing resumes after `kill -9` of a node", spread(seconds, 1))


def memory() -> None:
    """One node owns all partitions. Its handler takes 1 ms, so that the buffers stay full."""
    for backlog in (100_000, 1_000_000):
        with Ground() as ground:
            create_stream(ground)
            output(BARE, "workers", "publish", ground.nats, backlog)
            member = Member(ground, BARE, "workers", "member", ground.nats, "ring", "m", 1)
            assert wait_for_count([member], backlog, 300)
            peak_kib = number_in(r"VmHWM:\s+(\d+)", Path(f"/proc/{member.process.pid}/status").read_text())
            report(f"Peak memory of one node with a backlog of {backlog:,} messages", f"{peak_kib / 1024:.0f} MiB")


PARTS = {
    part.__name__: part
    for part in (throughput, batches, sqlite, idle, retention, prepared, calls, failover, memory, kafka)
}

if __name__ == "__main__":
    for part in sys.argv[1:] or PARTS:
        PARTS[part]()
