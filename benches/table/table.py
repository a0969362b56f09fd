"""`make table`: measures the program beside its baselines and peers, in turns, and writes the figures of docs/reference/performance.md
and benches/README.md.

With names of groups as arguments it measures those, and writes their tables only if WRITE=1. With --check it counts
instructions for `make bench-check`, and fails above a limit; further arguments select settings.
"""

import json
import os
import platform
import re
import shutil
import sqlite3
import sys
import time
from collections.abc import Callable, Iterator
from itertools import count
from statistics import median

from cores import scaling
from ground import BARE, BUILT, LIBRARY_KEYS, MISSED, PROGRAM, ROOT, SECONDS, VALUE, ClusteredGround, Ground, Ring
from ground import batch_bodies, number_in, output, plain_load, redis_cli, resident_bytes, wait_for_redis_replicas, wrk
from instruction_counts import SETTINGS, instruction_table
from pages import PAGE, build_note, write_block, write_headline
from plot import bars, plot
from stateful_instructions import CASES, stateful_table

PROFILE_GUIDED_PROGRAM = BUILT.parent / "pgo/nats-ring"
PRINTED_ONLY = {"Target"}
ROUNDS = int(os.environ.get("ROUNDS") or 5)
KEYS = [f"key-{number}" for number in range(1, 10_001)]
# So long an owner remembers each write, to execute none twice.
NAMES_KEPT_SECONDS = 60
TWO_WALKS_SECONDS = 14
LARGE_ENTRIES = 1_200_000
# The size of a key from `long_keys`, and of its value.
KEY_AND_VALUE_BYTES = 120
# The number of keys for values of 10 KB and more.
LARGE_VALUE_KEYS = 200
UNITS = {"per_second": "{:,.0f}/s", "p50_ms": "{:.3g} ms", "p99_ms": "{:.3g} ms"}

Figures = dict[str, float]
Runs = list[Figures]


def in_turns(*measures: Callable[[], Figures]) -> list[Runs]:
    """So that whatever else the machine does hits all alike."""
    return [list(runs) for runs in zip(*([measure() for measure in measures] for _ in range(ROUNDS)))]


def head() -> str:
    titles = ["Measurement", "Result", "Baseline", "Baseline result", f"Ratio (rounds: {ROUNDS})", "Target"]
    return f"| {' | '.join(titles)} |\n{'|---' * len(titles)}|"


def row(what: str, ours: Runs, beside: str, theirs: Runs, aim: str = "", of: str = "per_second") -> str:
    def result(runs: Runs) -> str:
        return UNITS[of].format(median(run[of] for run in runs))

    measured = [one[of] / other[of] for one, other in zip(ours, theirs)]
    ratio, is_floor = median(measured), aim.startswith("≥")
    spread = f" ({min(measured):.2f} to {max(measured):.2f})" if len(measured) > 1 else ""
    cells = [what, result(ours), beside, result(theirs), f"**{ratio:.2f}**{spread}"]
    verdict = MISSED if aim and (ratio < float(aim[1:]) if is_floor else ratio > float(aim[1:])) else ""
    return f"| {' | '.join(cells)} | {aim}{verdict} |"


def long_keys(first: int, end: int) -> list[str]:
    return [f"{number:020}" for number in range(first, end)]


def timed(work: Callable[[], object], times: int = 31) -> Figures:
    took = []
    for _ in range(times):
        began = time.perf_counter()
        work()
        took.append(time.perf_counter() - began)
    return {"p50_ms": median(took) * 1000}


def routed(ground: Ground) -> Iterator[str]:
    for number in range(3):
        ground.start(BARE, "respond", ground.nats, number)
    ring = Ring(ground, 3)

    def both(in_flight: int) -> list[Runs]:
        return in_turns(lambda: ring.bench(in_flight), lambda: json.loads(output(BARE, "ask", ground.nats, in_flight, SECONDS)))

    yield head()
    ours, bare = both(1)
    yield row("Library get, 1 in flight, p50", ours, "Bare NATS request", bare, "≤ 1.05", "p50_ms")
    for in_flight, aim in [(64, "≥ 0.85"), (256, "≥ 0.8")]:
        ours, bare = both(in_flight)
        yield row(f"Library get, {in_flight} in flight", ours, "3 bare NATS responders", bare, aim)
    yield row("Library get, 256 in flight, p99", ours, "3 bare NATS responders", bare, "≤ 1.5", "p99_ms")


def http(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 1)
    port, _ = ground.listening(BARE, "http")
    ring.fill(KEYS)
    yield head()
    for method, aim in [("GET", "≥ 0.85"), ("PUT", "≥ 0.75")]:
        ours, bare = in_turns(lambda: wrk(ring.ports[0], method), lambda: wrk(port, method))
        yield row(f"HTTP {method} at the owner, 1 node", ours, "Bare axum handler", bare, aim)


def writes(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 3)
    reads, eventual, quorum = in_turns(
        lambda: ring.bench(64),
        lambda: ring.bench(64, writes=True),
        lambda: ring.bench(64, "--consistency", "quorum", writes=True),
    )
    yield head()
    what = "Library `eventual` write, 64 in flight"
    yield row(what, eventual, "Library get", reads, "≥ 0.7")
    yield row(f"{what}, p99", eventual, "Library get", reads, "≤ 2", "p99_ms")
    what = "Library `quorum` write, 64 in flight"
    yield row(what, quorum, "Library `eventual` write", eventual, "≥ 0.7")


def log(ground: Ground) -> Iterator[str]:
    logging = Ring(ground, 3, with_log=True)
    volatile = Ring(ground, 3)

    def write(ring: Ring) -> Figures:
        figures = ring.bench(1024, writes=True)
        # The log is synced every second, which must not fall into the other side's run.
        time.sleep(1.5)
        return figures

    ours, theirs = in_turns(lambda: write(logging), lambda: write(volatile))
    yield head()
    yield row("Library write with the write-ahead log, 1,024 in flight", ours, "Without the log", theirs, "≥ 0.85")


def redis_benchmark(port: int, keys: int, *load: object, trial: int = 20_000) -> Callable[[], Figures]:
    """A run of about SECONDS. redis-benchmark takes a number of requests, so a short trial estimates the rate."""

    def run(requests: int) -> Figures:
        said = output("redis-benchmark", "-h", "127.0.0.1", "-p", port, "-c", 64, "-r", keys, "-n", requests, "-q", *load)
        return {"per_second": number_in(r"([\d.]+) requests per second", said)}

    requests = round(run(trial)["per_second"] * SECONDS)
    return lambda: run(requests)


def replicated_redis_benchmark(port: int, keys: int, *load: object, trial: int = 20_000) -> Callable[[], Figures]:
    measure = redis_benchmark(port, keys, *load, trial=trial)
    wait_for_redis_replicas(port)

    def run() -> Figures:
        figures = measure()
        # The replicas must not catch up during the next side's run.
        wait_for_redis_replicas(port)
        return figures

    return run


def fill_redis(port: int, keys: int, value_bytes: int) -> None:
    """Stores the keys that redis-benchmark uses."""
    redis_cli(port, given="".join(f"SET key:{number:012} {'v' * value_bytes}\n" for number in range(keys)))


def redis(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 3)
    ring.fill(KEYS)
    port = ground.replicated_redis()
    fill_redis(port, len(KEYS), 100)

    yield head()
    for what, command, aim in [("get", "GET", "≥ 0.54"), ("`eventual` write", "SET", "≥ 0.5")]:
        peer = replicated_redis_benchmark(port, LIBRARY_KEYS, "-d", 100, "-c", 16, "-P", 64, "-t", command, trial=200_000)
        ours, theirs = in_turns(lambda: ring.bench(1024, writes=command == "SET"), peer)
        yield row(f"Library {what}, 1,024 in flight", ours, f"Redis `{command}`, pipelined", theirs, aim)

    for method, command in [("GET", "GET"), ("PUT", "SET")]:
        peer = replicated_redis_benchmark(port, len(KEYS), "-d", 100, "-t", command)
        ours, theirs = in_turns(lambda: wrk(ring.ports[0], method), peer)
        yield row(f"HTTP {method} at any node", ours, f"Redis `{command}`", theirs)


def beside_bucket(ground: Ground, ring: Ring, bucket: str, *load: object) -> list[Runs]:
    return in_turns(lambda: plain_load(ground, "-ring", ring.name, *load), lambda: plain_load(ground, "-bucket", bucket, *load))


def plain_row(what: str, ours: Runs, beside: str, theirs: Runs, aim: str = "") -> str:
    """A row with the number of messages per request after each rate."""
    cells = row(what, ours, beside, theirs, aim).split(" | ")
    for index, runs in [(3, theirs), (1, ours)]:
        cells.insert(index + 1, f"{median(run['messages'] for run in runs):.1f}")
    return " | ".join(cells)


def plain(ground: Ground) -> Iterator[str]:
    for number in range(3):
        ground.start(BARE, "respond", ground.nats, number)
    bucket = ground.bucket(replicas=1)
    ring, single = Ring(ground, 3), Ring(ground, 3, "--replicas", 1)

    def load(*flags: object) -> Callable[[], Figures]:
        return lambda: plain_load(ground, *flags)

    echo, reads, example_reads, kv_gets, writes, unreplicated, example_writes, kv_puts = in_turns(
        load("-echo", "bare"),
        load("-ring", ring.name),
        load("-ring", ring.name, "-example"),
        load("-bucket", bucket),
        load("-ring", ring.name, "-writes"),
        load("-ring", single.name, "-writes"),
        load("-ring", ring.name, "-example", "-writes"),
        load("-bucket", bucket, "-writes"),
    )
    one_echo, one_write = in_turns(load("-echo", "bare", "-in-flight", 1), load("-ring", ring.name, "-writes", "-in-flight", 1))
    ground.close()

    with ClusteredGround() as cluster:
        bucket = cluster.bucket(replicas=3)
        ring = Ring(cluster, 3, "--consistency", "quorum")
        quorum, replicated_puts = beside_bucket(cluster, ring, bucket, "-in-flight", 64, "-writes")

    yield f"| Measurement | Result | Messages | Baseline | Baseline result | Messages | Ratio (rounds: {ROUNDS}) | Target |\n{'|---' * 8}|"
    yield plain_row("Go example client, read", example_reads, "Echo", echo)
    yield plain_row("Go example client, write", example_writes, "Echo", echo, "≥ 0.75")
    yield plain_row("Plain NATS read", reads, "NATS KV get, 1 server", kv_gets)
    yield plain_row("Plain NATS write", writes, "NATS KV put, 1 server", kv_puts)
    yield plain_row("Plain NATS write", writes, "The same write to a ring with 1 replica", unreplicated, "≥ 0.85")
    yield plain_row("Plain NATS write, 1 in flight", one_write, "Echo", one_echo)
    yield plain_row("Plain NATS `quorum` write, 64 in flight", quorum, "NATS KV put, 3 replicas", replicated_puts, "≥ 0.5")


def crashes(_: Ground) -> Iterator[str]:
    def crash(in_flight: int) -> Figures:
        with Ground() as ground:
            ring = Ring(ground, 3)
            return plain_load(ground, "-ring", ring.name, "-example", "-in-flight", in_flight, "-kill", ring.pids[1])

    def spread(runs: Runs, figure: str, digits: int) -> str:
        values = [run[figure] for run in runs]
        return f"{median(values):.{digits}f} (at most {max(values):.{digits}f})"

    yield f"| In flight | Writes per second | Writes lost (crashes: {ROUNDS}) | Age of the oldest, in ms |\n{'|--:' * 4}|"
    for in_flight, runs in zip([1, 8], in_turns(lambda: crash(1), lambda: crash(8))):
        rate = median(run["per_second"] for run in runs)
        yield f"| {in_flight} | {rate:,.0f} | {spread(runs, 'lost', 0)} | {spread(runs, 'oldest_ms', 1)} |"


def pgo(ground: Ground) -> Iterator[str]:
    if not PROFILE_GUIDED_PROGRAM.exists():
        sys.exit("the group pgo needs the program that `make pgo` builds")

    guided = Ring(ground, 3, program=PROFILE_GUIDED_PROGRAM)
    release = Ring(ground, 3)
    guided.fill(KEYS)
    release.fill(KEYS)

    loads: dict[str, Callable[[Ring], Figures]] = {
        "Library get, 1,024 in flight": lambda ring: ring.bench(1024),
        "Library write, 1,024 in flight": lambda ring: ring.bench(1024, writes=True),
        "HTTP GET at any node": lambda ring: wrk(ring.ports[0], "GET"),
        "HTTP PUT at any node": lambda ring: wrk(ring.ports[0], "PUT"),
        "Plain NATS read, 8 in flight": lambda ring: plain_load(ground, "-ring", ring.name, "-in-flight", 8),
        "Plain NATS write, 8 in flight": lambda ring: plain_load(ground, "-ring", ring.name, "-in-flight", 8, "-writes"),
    }

    yield head()
    for what, load in loads.items():
        ours, theirs = in_turns(lambda: load(guided), lambda: load(release))
        yield row(what, ours, "Release build", theirs, "≥ 1.1")


def sizes(ground: Ground) -> Iterator[str]:
    bucket = ground.bucket(replicas=1)
    ring = Ring(ground, 3)
    port = ground.replicated_redis()

    yield head()
    for size in [10_000, 100_000]:
        label = f"{size // 1000} KB, 8 in flight"
        fill_redis(port, LARGE_VALUE_KEYS, size)

        for what, command in [("get", "GET"), ("write", "SET")]:
            peer = replicated_redis_benchmark(port, LARGE_VALUE_KEYS, "-c", 8, "-d", size, "-t", command, trial=2000)
            ours, theirs = in_turns(lambda: ring.bench(8, "--value-size", size, writes=command == "SET", keys=LARGE_VALUE_KEYS), peer)
            yield row(f"Library {what}, {label}", ours, f"Redis `{command}`", theirs)

        for what, command, flags in [("read", "get", []), ("write", "put", ["-writes"])]:
            load = ["-in-flight", 8, "-keys", LARGE_VALUE_KEYS, "-value-size", size, *flags]
            ours, theirs = beside_bucket(ground, ring, bucket, *load)
            yield row(f"Plain NATS {what}, {label}", ours, f"NATS KV {command}, 1 server", theirs)


def kv(ground: Ground) -> Iterator[str]:
    ring, single = Ring(ground, 3), Ring(ground, 3, "--replicas", 1)

    def kv_put() -> Figures:
        load = ["--storage", "memory", "--clients", 8, "--size", 100, "--msgs", 25_000 * SECONDS, "--no-progress"]
        return {"per_second": number_in(r"aggregated stats: ([\d,]+) msgs/sec", output("nats", "-s", ground.nats, "bench", "kv", "put", *load))}

    def kv_get() -> Figures:
        said = output("nats", "-s", ground.nats, "bench", "kv", "get", "--size", 100, "--msgs", 5_000 * SECONDS, "--no-progress")
        return {"per_second": number_in(r"stats: ([\d,]+) msgs/sec", said)}

    yield head()
    one, three, theirs = in_turns(lambda: single.bench(8, writes=True), lambda: ring.bench(8, writes=True), kv_put)
    yield row("Library write, 8 in flight, 1 replica", one, "NATS KV put, in memory, 1 replica", theirs, "≥ 1")
    yield row("Library write, 8 in flight, 3 replicas", three, "NATS KV put, in memory, 1 replica", theirs, "≥ 0.7")
    ours, theirs = in_turns(lambda: ring.bench(1), kv_get)
    yield row("Library get, 1 in flight", ours, "NATS KV get", theirs)


def olric(ground: Ground) -> Iterator[str]:
    yield head()
    for copies, called in [(3, "3 replicas"), (1, "1 replica")]:
        ring, port = Ring(ground, 3, "--replicas", copies), ground.olric(copies)
        ring.fill(KEYS)
        redis_cli(port, given="".join(f"dm.put map key-{number:012} {VALUE}vv\n" for number in range(len(KEYS))))
        for method, command, value, aim in [("GET", "dm.get", [], "≥ 3"), ("PUT", "dm.put", [f"{VALUE}vv"], "≥ 2")]:
            load = [command, "map", "key-__rand_int__", *value]
            ours, theirs = in_turns(lambda: wrk(ring.ports[0], method), redis_benchmark(port, len(KEYS), *load))
            yield row(f"HTTP {method} at any node, {called}", ours, f"Olric `{command}`, {called}", theirs, aim if copies == 3 else "")


def batches(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 3)
    ring.fill(KEYS)
    body = json.dumps([{"command": "get", "key": key} for key in KEYS[:1000]]).encode()
    batch, singles = in_turns(
        lambda: timed(lambda: ring.ask("POST", "/v1/batch", body)),
        lambda: timed(lambda: [ring.ask("GET", f"/v1/keys/{key}") for key in KEYS[:20]]),
    )
    yield head()
    yield row("HTTP batch of 1,000 reads, p50", batch, "20 single HTTP reads", singles, "≤ 1", "p50_ms")


def memory(ground: Ground) -> Iterator[str]:
    keys, (port, redis_pid) = long_keys(0, LARGE_ENTRIES), ground.redis()
    bodies = batch_bodies(keys, 2000, command="set", value=VALUE)
    one, three = Ring(ground, 1), Ring(ground, 3)
    empty = {pid: resident_bytes(pid) for pid in [redis_pid, *one.pids, *three.pids]}

    def overhead(pids: list[int]) -> int:
        return round(sum(resident_bytes(pid) - empty[pid] for pid in pids) / len(pids) / len(keys) - KEY_AND_VALUE_BYTES)

    def filled(ring: Ring) -> int:
        ring.send_batches(bodies)
        ring.wait_for_entries(len(keys))
        return overhead(ring.pids)

    def line(what: str, measured: int, of_redis: int, target: int | None = None) -> str:
        aim = f"≤ {target} bytes{MISSED if measured > target else ''}" if target else ""
        return f"| {what} | **{measured} bytes** | {of_redis} bytes | {aim} |"

    redis_cli(port, "--pipe", given="".join(f"SET {key} {VALUE}vv\r\n" for key in keys))
    redis_at_first, three_at_first, one_at_first = overhead([redis_pid]), filled(three), filled(one)
    time.sleep(NAMES_KEPT_SECONDS + 5)
    yield "| Overhead per entry, 1.2 M entries | nats-ring | Redis, 1 server | Target |\n|---|--:|--:|---|"
    yield line("1 node, just written", one_at_first, redis_at_first, 110)
    yield line("1 node, a minute later", overhead(one.pids), overhead([redis_pid]), 80)
    yield line("3 nodes, per replica, just written", three_at_first, redis_at_first)
    yield line("3 nodes, per replica, a minute later", overhead(three.pids), overhead([redis_pid]))


def growth(_: Ground) -> Iterator[str]:
    sizes = [100_000, 250_000, 500_000, 750_000, 1_000_000]
    steps = [long_keys(first, end) for first, end in zip([0, *sizes], sizes)]
    bodies = [(batch_bodies(keys, 1000, command="set", value=VALUE), batch_bodies(keys, 1000, command="get")) for keys in steps]

    def grow() -> Runs:
        with Ground() as ground:
            ring, totals, write_ms, all_gets = Ring(ground, 1), [], 0.0, []
            empty = resident_bytes(ring.pids[0])
            for size, (sets, gets) in zip(sizes, bodies):
                all_gets += gets
                write_ms += timed(lambda: ring.send_batches(sets), 1)["p50_ms"]
                ring.wait_for_entries(size)
                grown = resident_bytes(ring.pids[0]) - empty
                totals.append({"write_ms": write_ms, "read_ms": timed(lambda: ring.send_batches(all_gets), 1)["p50_ms"], "bytes": grown})
            return totals

    yield "| Entries | Time to write all | Per entry | Time to read all | Per entry | Memory | Per entry |\n" + "|--:" * 7 + "|"
    for size, runs in zip(sizes, zip(*(grow() for _ in range(ROUNDS)))):
        write_ms, read_ms, grown = (median(run[figure] for run in runs) for figure in ["write_ms", "read_ms", "bytes"])
        times = " | ".join(f"{ms:,.0f} ms | {1000 * ms / size:.2f} µs" for ms in [write_ms, read_ms])
        yield f"| {size:,} | {times} | {grown / 2**20:.0f} MiB | {grown / size:.0f} bytes |"


def invalidation(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 1)
    ring.fill(long_keys(0, LARGE_ENTRIES))
    small, numbers = Ring(ground, 1), count()

    def invalidate(of: Ring) -> Figures:
        took = []
        for _ in range(15):
            of.fill(KEYS[:10], tags=["ten"])
            took.append(timed(lambda: of.ask("DELETE", "/v1/keys?tag=ten"), 1)["p50_ms"])
        return {"p50_ms": median(took)}

    yield head()
    many, few = in_turns(lambda: invalidate(ring), lambda: invalidate(small))
    yield row("HTTP invalidation, 10 of 1.2 M entries, p50", many, "10 of 10 entries", few, "≤ 2", "p50_ms")

    def reads(bans: int) -> Figures:
        # Bans are looked at for what is older than they are, until the sweeper is through all entries.
        time.sleep(0 if bans else TWO_WALKS_SECONDS)
        ring.fill(KEYS, tags=["kept"])
        for ban in range(bans):
            ring.ask("DELETE", f"/v1/keys?{('tag', 'prefix')[ban % 2]}=key-{next(numbers)}x")
        return wrk(ring.ports[0], "GET")

    banned, plain = in_turns(lambda: reads(100), lambda: reads(0))
    yield row("HTTP GET, 100 invalidations pending", banned, "None pending", plain, "≥ 0.9")


def databases(ground: Ground) -> Iterator[str]:
    modes, settings = ["write-through", "write-behind"], ground.folder / "stores.toml"
    for mode in modes:
        sqlite3.connect(ground.folder / mode).execute("create table t(k text primary key, v text)").connection.close()
    store = "[[store]]\nurl = 'sqlite:{0}/{1}'\nprefix = '{1}:'\nmode = '{1}'\ntable = 't'\nkey = 'k'\nvalue = 'v'\n"
    settings.write_text("".join(store.format(ground.folder, mode) for mode in modes))
    ring, numbers = Ring(ground, 3, "--config", settings), count()

    def put(prefix: str) -> Callable[[], Figures]:
        return lambda: timed(lambda: ring.ask("PUT", f"/v1/keys/{prefix}:{next(numbers)}", json.dumps(VALUE).encode()), 301)

    plain, *backed = in_turns(*map(put, ["plain", *modes]))
    yield head()
    for mode, runs in zip(modes, backed):
        yield row(f"HTTP PUT, {mode} to SQLite, p50", runs, "HTTP PUT, no database", plain, of="p50_ms")


def plots() -> None:
    """Draws the two plots that need measurements of their own."""
    scaled: dict[str, list[tuple[float, float]]] = {"reads": [], "writes": []}
    for nodes in range(1, 6):
        with Ground() as ground:
            ring = Ring(ground, nodes)
            for name, line in scaled.items():
                line.append((nodes, ring.bench(64, writes=name == "writes")["per_second"]))
    (ROOT / "benches/performance-nodes.svg").write_text(plot("Nodes, all on one machine", "Requests per second (Rust library, 64 in flight)", scaled))
    with Ground() as ground:
        ring, rates = Ring(ground, 3), [int(scaled["reads"][2][1] * tenths / 10) for tenths in range(1, 9)]
        runs = [(rate, ring.bench(256, "--rate", rate)) for rate in rates]
    lines = {name: [(rate, run[f"{name}_ms"]) for rate, run in runs] for name in ["p50", "p99"]}
    (ROOT / "benches/performance-latency.svg").write_text(plot("Offered load (reads per second, Rust library)", "Latency from the scheduled send time (ms)", lines))


def cores(ground: Ground) -> Iterator[str]:
    yield scaling(ground, KEYS)


def instructions(_: Ground) -> Iterator[str]:
    yield from instruction_table(list(SETTINGS))


def stateful(_: Ground) -> Iterator[str]:
    yield from stateful_table(list(CASES))


def hits(_: Ground) -> Iterator[str]:
    yield output(BUILT / "hit-ratio").strip()


def measured_columns(lines: list[str]) -> list[str]:
    """A table without its targets."""
    rows = [line.split("|") for line in "\n".join(lines).splitlines()]
    omitted = {index for index, title in enumerate(rows[0]) if title.strip() in PRINTED_ONLY}
    return ["|".join(cell for index, cell in enumerate(cells) if index not in omitted) for cells in rows]


def write_machine() -> None:
    versions = ", ".join(output(program, "--version").split(" sha=")[0].strip() for program in ["nats-server", "redis-server"])
    write_block("machine", [f"{platform.system()} on {platform.machine()}; {versions}."])


def write_peers_plot() -> None:
    """Draws the rates that the page's tables show, so that the plot agrees with groups that were measured separately."""
    rates = re.findall(r"(?m)^\| ([^|]+) \| ([\d,]+)/s \|(?: [\d.]+ \|)? ((Redis|Olric|NATS KV)[^|]*) \| ([\d,]+)/s \|", PAGE.read_text().replace("`", ""))
    # Each peer has a run of its own, so the rates of two panels cannot be compared.
    panels: dict[str, list[list[tuple[str, int]]]] = {}
    for what, ours, beside, peer, theirs in rates:
        if peer == "Redis":
            beside += ", 2 replicas"
        if not any(words in what for words in ["1 replica", "1 in flight", " KB"]):
            pair = [(what, int(ours.replace(",", ""))), (beside, int(theirs.replace(",", "")))]
            title = f"{peer}, pipelined" if "pipelined" in beside else peer
            panels.setdefault(f"Beside {title}: requests per second, on a scale of its own", []).append(pair)
    if panels:
        PAGE.with_name("performance-peers.svg").write_text(bars(["nats-ring, 3 replicas", "Peer"], panels))
        write_block("peers", ["![Throughput beside Redis, Olric and NATS KV](performance-peers.svg)"])


def measure(group: Callable[[Ground], Iterator[str]]) -> list[str]:
    lines = []
    with Ground() as ground:
        for line in group(ground):
            print(line, flush=True)
            lines.append(line)
    return lines


def checked_tables(names: list[str]) -> Iterator[str]:
    if settings := [name for name in names if name in SETTINGS]:
        yield from instruction_table(settings)
        yield ""

    if cases := [name for name in names if name in CASES]:
        yield from stateful_table(cases)


def check(names: list[str]) -> None:
    if not set(names) <= {*SETTINGS, *CASES}:
        sys.exit(f"the settings are {', '.join([*SETTINGS, *CASES])}")

    has_missed = False
    for line in checked_tables(names):
        print(line, flush=True)
        has_missed |= MISSED in line

    if has_missed:
        sys.exit("a command takes more instructions than its limit")


def main() -> None:
    if sys.argv[1:2] == ["--check"]:
        check(sys.argv[2:] or [*SETTINGS, *CASES])
        return
    tables = [redis, plain, crashes, sizes, log, writes, http, routed, olric, kv, memory, growth, batches, invalidation, databases, instructions, stateful, cores, hits]
    groups = {group.__name__: group for group in tables}
    names = sys.argv[1:] or [*groups, "plots"]
    # Only on request, because it needs a further build.
    groups["pgo"] = pgo
    if missing := [tool for tool in ["wrk", "redis-server", "redis-benchmark", "nats", "go", "node", "valgrind"] if not shutil.which(tool)]:
        sys.exit(f"make table needs {', '.join(missing)}: Debian has the packages wrk, redis-server and valgrind")
    if not set(names) <= {*groups, "plots"}:
        sys.exit(f"the groups are {', '.join(groups)} and plots")
    is_writing = not sys.argv[1:] or os.environ.get("WRITE") == "1"
    if "plots" in names and not is_writing:
        sys.exit("the group plots only writes files: add WRITE=1")
    for name in names:
        if name == "plots":
            plots()
            continue
        lines = measure(groups[name])
        if is_writing and name != "pgo":
            write_block(name, [*measured_columns(lines), "", build_note()])
            write_machine()
            write_peers_plot()
            write_headline()


if __name__ == "__main__":
    main()
