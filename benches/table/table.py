"""`make table`: measures the program beside its baselines and peers, in turns, and writes the figures of docs/reference/performance.md.

With names of groups as arguments it measures those, and writes nothing.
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
from itertools import chain, count
from statistics import median

from cores import scaling
from ground import BARE, BUILT, PROGRAM, ROOT, SECONDS, VALUE, Ground, Ring, number_in, output, resident_bytes, wrk
from plot import plot

ROUNDS = int(os.environ.get("ROUNDS") or 5)
KEYS = [f"key-{number}" for number in range(1, 10_001)]
# So long an owner remembers each write, to execute none twice.
NAMES_KEPT_SECONDS = 60
TWO_WALKS_SECONDS = 14
UNITS = {"per_second": "{:,.0f}/s", "p50_ms": "{:.3g} ms", "p99_ms": "{:.3g} ms", "bytes": "{:.0f} bytes"}

Figures = dict[str, float]
Runs = list[Figures]


def in_turns(*measures: Callable[[], Figures]) -> list[Runs]:
    """So that whatever else the machine does hits all alike."""
    return [list(runs) for runs in zip(*([measure() for measure in measures] for _ in range(ROUNDS)))]


def row(what: str, ours: Runs, beside: str, theirs: Runs, aim: str = "", of: str = "per_second") -> str:
    ratios = sorted(one[of] / other[of] for one, other in zip(ours, theirs))
    ratio = median(ratios)
    if aim:
        is_met = ratio >= float(aim[1:]) if aim[0] == "≥" else ratio <= float(aim[1:])
        aim += "" if is_met else ", **missed**"
    own, other = (UNITS[of].format(median(run[of] for run in runs)) for runs in (ours, theirs))
    spread = f" ({ratios[0]:.2f} to {ratios[-1]:.2f})" if len(ratios) > 1 else ""
    return f"| {what} | {own} | {beside} | {other} | **{ratio:.2f}**{spread} | {aim} |"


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

    ours, bare = both(1)
    yield row("Library get, 1 in flight, p50", ours, "Bare NATS request", bare, "≤ 1.05", "p50_ms")
    for in_flight, aim in [(64, "≥ 0.85"), (256, "≥ 0.8")]:
        ours, bare = both(in_flight)
        yield row(f"Library get, {in_flight} in flight", ours, "3 bare NATS responders", bare, aim)
    yield row("Library get, 256 in flight, p99", ours, "3 bare NATS responders", bare, "≤ 1.5", "p99_ms")


def http(ground: Ground) -> Iterator[str]:
    ring, (port, _) = Ring(ground, 1), ground.listening(BARE, "http")
    ring.fill(KEYS)
    for method, aim in [("GET", "≥ 0.85"), ("PUT", "≥ 0.75")]:
        ours, bare = in_turns(lambda: wrk(ring.ports[0], method), lambda: wrk(port, method))
        yield row(f"HTTP {method} at the owner, 1 node", ours, "Bare axum handler", bare, aim)


def writes(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 3)
    reads, eventual, quorum = in_turns(
        lambda: ring.bench(64), lambda: ring.bench(64, writes=True), lambda: ring.bench(64, "--consistency", "quorum", writes=True)
    )
    yield row("Library `eventual` write, 64 in flight", eventual, "Library get", reads, "≥ 0.75")
    yield row("Library `eventual` write, 64 in flight, p99", eventual, "Library get", reads, "≤ 2", "p99_ms")
    yield row("Library `quorum` write, 64 in flight", quorum, "Library `eventual` write", eventual, "≥ 0.8")


def redis_benchmark(port: int, *load: object) -> Figures:
    said = output("redis-benchmark", "-h", "127.0.0.1", "-p", port, "-c", 64, "-r", len(KEYS), "-q", *load)
    return {"per_second": number_in(r"([\d.]+) requests per second", said)}


def peers(ground: Ground) -> Iterator[str]:
    ring, single, (port, _) = Ring(ground, 3), Ring(ground, 3, "--replicas", 1), ground.redis()
    ring.fill(KEYS)

    def kv_put() -> Figures:
        load = ["--storage", "memory", "--clients", 8, "--size", 100, "--msgs", 40_000, "--no-progress"]
        return {"per_second": number_in(r"aggregated stats: ([\d,]+) msgs/sec", output("nats", "-s", ground.nats, "bench", "kv", "put", *load))}

    def kv_get() -> Figures:
        said = output("nats", "-s", ground.nats, "bench", "kv", "get", "--size", 100, "--msgs", 10_000, "--no-progress")
        return {"per_second": number_in(r"stats: ([\d,]+) msgs/sec", said)}

    one, three, kv = in_turns(lambda: single.bench(8, writes=True), lambda: ring.bench(8, writes=True), kv_put)
    yield row("Library write, 8 in flight, 1 replica", one, "NATS KV put, in memory, 1 replica", kv, "≥ 1")
    yield row("Library write, 8 in flight, 3 replicas", three, "NATS KV put, in memory, 1 replica", kv, "≥ 0.7")
    ours, kv = in_turns(lambda: ring.bench(1), kv_get)
    yield row("Library get, 1 in flight", ours, "NATS KV get", kv)
    for method, command in [("PUT", "set"), ("GET", "get")]:
        ours, theirs = in_turns(lambda: wrk(ring.ports[0], method), lambda: redis_benchmark(port, "-d", 100, "-t", command))
        yield row(f"HTTP {method} at any node", ours, f"Redis `{command}`, 1 server, no replicas", theirs)


def olric(ground: Ground) -> Iterator[str]:
    for copies, called in [(3, "3 replicas"), (1, "1 replica")]:
        ring, port = Ring(ground, 3, "--replicas", copies), ground.olric(copies)
        ring.fill(KEYS)
        output("redis-cli", "-h", "127.0.0.1", "-p", port, given="".join(f"dm.put map key-{number:012} {VALUE}vv\n" for number in range(len(KEYS))))
        for method, command, value, aim in [("GET", "dm.get", [], "≥ 3"), ("PUT", "dm.put", [f"{VALUE}vv"], "≥ 2")]:
            load = ["-n", 60_000 // copies, command, "map", "key-__rand_int__", *value]
            ours, theirs = in_turns(lambda: wrk(ring.ports[0], method), lambda: redis_benchmark(port, *load))
            yield row(f"HTTP {method} at any node, {called}", ours, f"Olric `{command}`, {called}", theirs, aim if copies == 3 else "")


def batches(ground: Ground) -> Iterator[str]:
    ring = Ring(ground, 3)
    ring.fill(KEYS)
    body = json.dumps([{"command": "get", "key": key} for key in KEYS[:1000]]).encode()
    batch, singles = in_turns(
        lambda: timed(lambda: ring.ask("POST", "/v1/batch", body)),
        lambda: timed(lambda: [ring.ask("GET", f"/v1/keys/{key}") for key in KEYS[:20]]),
    )
    yield row("HTTP batch of 1,000 reads, p50", batch, "20 single HTTP reads", singles, "≤ 1", "p50_ms")


def large(ground: Ground) -> Iterator[str]:
    ring, (port, redis) = Ring(ground, 1), ground.redis()
    keys = [f"{number:020}" for number in range(1_200_000)]

    empty = {pid: resident_bytes(pid) for pid in [ring.pids[0], redis]}

    def overhead(pid: int) -> Runs:
        return [{"bytes": (resident_bytes(pid) - empty[pid]) / len(keys) - 120}]

    output("redis-cli", "-h", "127.0.0.1", "-p", port, "--pipe", given="".join(f"SET {key} {VALUE}vv\r\n" for key in keys))
    ring.fill(keys)
    yield row("Overhead per entry, 1.2 M entries, just written", overhead(ring.pids[0]), "Redis", overhead(redis), of="bytes")
    time.sleep(NAMES_KEPT_SECONDS + 5)
    yield row("Overhead per entry, a minute later", overhead(ring.pids[0]), "Redis", overhead(redis), "≤ 0.8", "bytes")
    small, numbers = Ring(ground, 1), count()

    def invalidate(of: Ring) -> Figures:
        took = []
        for _ in range(15):
            of.fill(KEYS[:10], tags=["ten"])
            took.append(timed(lambda: of.ask("DELETE", "/v1/keys?tag=ten"), 1)["p50_ms"])
        return {"p50_ms": median(took)}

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
    for mode, runs in zip(modes, backed):
        yield row(f"HTTP PUT, {mode} to SQLite, p50", runs, "HTTP PUT, no database", plain, of="p50_ms")


def plots() -> None:
    scaled: dict[str, list[tuple[float, float]]] = {"reads": [], "writes": []}
    for nodes in range(1, 6):
        with Ground() as ground:
            ring = Ring(ground, nodes)
            for name, line in scaled.items():
                line.append((nodes, ring.bench(64, writes=name == "writes")["per_second"]))
    (ROOT / "docs/reference/performance-nodes.svg").write_text(plot("Nodes, all on one machine", "Requests per second (Rust library, 64 in flight)", scaled))
    with Ground() as ground:
        ring, rates = Ring(ground, 3), [int(scaled["reads"][2][1] * tenths / 10) for tenths in range(1, 9)]
        runs = [(rate, ring.bench(256, "--rate", rate)) for rate in rates]
    lines = {name: [(rate, run[f"{name}_ms"]) for rate, run in runs] for name in ["p50", "p99"]}
    (ROOT / "docs/reference/performance-latency.svg").write_text(plot("Offered load (reads per second, Rust library)", "Latency from the scheduled send time (ms)", lines))


def cores(ground: Ground) -> Iterator[str]:
    yield scaling(ground, KEYS)


def instructions(ground: Ground) -> Iterator[str]:
    """Counts the instructions that the program spends on a command, with one node under callgrind."""
    callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", f"--callgrind-out-file={ground.folder}/counts"]
    ring = Ring(ground, 1, "--lease", "5s", under=callgrind)
    ring.fill(KEYS)

    def counted(what: str, target: int, load: Callable[[], float]) -> str:
        output("callgrind_control", "--zero", ring.pids[0])
        commands = load()
        output("callgrind_control", "--dump", ring.pids[0])
        dump = max(ground.folder.glob("counts.*"))
        each = round(number_in(r"(?m)^totals: (\d+)", dump.read_text()) / commands, -2)
        return f"| {what} | {each:,.0f} | {target:,}{'' if each <= target else ', **missed**'} |"

    def in_batches(**fields: str) -> int:
        keys = 3 * KEYS
        for first in range(0, len(keys), 1000):
            commands = [{**fields, "key": key} for key in keys[first : first + 1000]]
            ring.ask("POST", "/v1/batch", json.dumps(commands, separators=(",", ":")).encode())
        return len(keys)

    yield "| Command | Instructions | Target |\n|---|--:|--:|"
    yield counted("`get` in a JSON batch of 1,000", 3_600, lambda: in_batches(command="get"))
    yield counted("`set` in a JSON batch of 1,000", 6_000, lambda: in_batches(command="set", value=VALUE))
    yield counted("HTTP `GET`", 16_000, lambda: wrk(ring.ports[0], "GET")["requests"])
    yield counted("HTTP `PUT`", 22_000, lambda: wrk(ring.ports[0], "PUT")["requests"])


def hits(_: Ground) -> Iterator[str]:
    yield output(BUILT / "hit-ratio").strip()


def write_page(measured: dict[str, list[str]]) -> None:
    versions = ", ".join(output(program, "--version").split(" sha=")[0].strip() for program in [PROGRAM, "nats-server", "redis-server"])
    machine = f"{os.cpu_count()} cores, {platform.system()} on {platform.machine()}; {versions}. {ROUNDS} rounds of {SECONDS} s."
    tables = {name: measured.pop(name) for name in ["instructions", "cores", "hits"]}
    tables["table"] = [machine, "", "| Measurement | Result | Baseline | Baseline result | Ratio | Target |", "|---|---|---|---|---|---|", *chain(*measured.values())]
    page = ROOT / "docs/reference/performance.md"
    place = r"(?s)(<!-- make (\w+) -->).*?(<!-- end -->)"
    page.write_text(re.sub(place, lambda found: "\n".join([found[1], *tables[found[2]], "", found[3]]), page.read_text()))


def main() -> None:
    groups = {group.__name__: group for group in [routed, http, writes, peers, olric, batches, large, databases, instructions, cores, hits]}
    if missing := [tool for tool in ["wrk", "redis-server", "redis-benchmark", "nats", "valgrind"] if not shutil.which(tool)]:
        sys.exit(f"make table needs {', '.join(missing)}: Debian has the packages wrk, redis-server and valgrind")
    if not set(sys.argv[1:]) <= set(groups):
        sys.exit(f"the groups are {', '.join(groups)}")
    rows: dict[str, list[str]] = {}
    for name in sys.argv[1:] or groups:
        with Ground() as ground:
            for line in groups[name](ground):
                print(line, flush=True)
                rows.setdefault(name, []).append(line)
    if not sys.argv[1:]:
        write_page(rows)
        plots()


if __name__ == "__main__":
    main()
