"""Starts what is measured, on loopback, and runs the load generators against it."""

import contextlib
import functools
import http.client
import json
import os
import re
import signal
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import cycle
from pathlib import Path
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
BUILT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release"
PROGRAM = os.environ.get("NATS_RING_PROGRAM", str(BUILT / "nats-ring"))
BARE = str(BUILT / "bare")
SECONDS = int(os.environ.get("SECONDS_EACH") or 1)
VALUE = "v" * 98
LIBRARY_KEYS = 2000
MISSED = ", **missed**"

os.environ["PATH"] = os.pathsep.join(map(str, [ROOT / "nats/.bin", BUILT.parent / "tools/bin", os.environ["PATH"]]))
# The Makefile sets this for the compiler, and it would enlarge Redis.
os.environ.pop("MALLOC_CONF", None)


def output(*command: object, given: str = "") -> str:
    run = subprocess.run(list(map(str, command)), input=given, capture_output=True, text=True, timeout=300)
    if run.returncode != 0:
        raise OSError(f"{command}: {run.stderr}{run.stdout}")
    return run.stdout


def number_in(pattern: str, text: str) -> float:
    return float(re.findall(pattern, text)[0].replace(",", ""))


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


def wait_for(what: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError):
            if holds():
                return
        time.sleep(0.1)
    raise TimeoutError(what)


def resident_bytes(pid: int) -> int:
    return int(output("ps", "-o", "rss=", "-p", pid)) * 1024


def cpu_seconds(pid: int) -> float:
    user_ticks, system_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
    return (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")


def kill_if_running(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def descendants(pid: int) -> list[int]:
    """Each process comes before its children."""
    children = subprocess.run(["pgrep", "-P", str(pid)], capture_output=True, text=True).stdout.split()
    return [process for child in map(int, children) for process in [child, *descendants(child)]]


def kill_descendants(pid: int) -> None:
    for process in descendants(pid):
        kill_if_running(process)


def redis_cli(port: int, *flags: object, given: str = "") -> str:
    return output("redis-cli", "-h", "127.0.0.1", "-p", port, *flags, given=given)


def wait_for_redis_replicas(port: int) -> None:
    """Returns once both replicas have acknowledged all earlier writes."""
    wait_for("Redis has two replicas in sync", lambda: redis_cli(port, given="SET barrier 1\nWAIT 2 1000\n").split() == ["OK", "2"])


def batch_bodies(keys: list[str], size: int, **fields: Any) -> list[bytes]:
    """Bodies for `POST /v1/batch`, with one command for each key."""
    batches = (keys[first : first + size] for first in range(0, len(keys), size))
    return [json.dumps([{**fields, "key": key} for key in batch], separators=(",", ":")).encode() for batch in batches]


class Ground(contextlib.ExitStack):
    """A NATS server and a folder; all that was started ends with it."""

    def __enter__(self) -> "Ground":
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self.monitor_ports: list[int] = []
        self.started_pids: list[int] = []
        self.nats = ",".join(f"nats://127.0.0.1:{port}" for port in self.start_nats())
        return self

    def start_nats(self) -> list[int]:
        return [self.start_server("-sd", self.folder)]

    def start_server(self, *flags: object) -> int:
        self.monitor_ports.append(free_port())
        port, _ = self.listening("nats-server", "-js", *flags, "-m", self.monitor_ports[-1], "-a", "127.0.0.1", "-p")
        return port

    def bucket(self, replicas: int) -> str:
        """Creates a NATS KV bucket in memory, and returns its name."""
        add = ["nats", "--no-context", "-s", self.nats, "kv", "add", "peer", "--storage", "memory", "--replicas", replicas]
        wait_for("JetStream creates a bucket", lambda: output(*add))
        return "peer"

    def start(self, *command: object) -> int:
        quiet = subprocess.DEVNULL
        process = self.enter_context(subprocess.Popen(list(map(str, command)), stdout=quiet, stderr=quiet))
        self.callback(process.kill)
        self.started_pids.append(process.pid)
        return process.pid

    def supervised_node(self, supervisor_pid: int) -> int:
        """The process of a supervisor's node. It is killed with the ground, or it would drain during the next run."""
        pid = int(output("pgrep", "-P", supervisor_pid))
        self.callback(kill_if_running, pid)
        return pid

    def listening(self, *command: object) -> tuple[int, int]:
        """Port and process of a program whose last argument is its port."""
        port = free_port()
        pid = self.start(*command, port)
        wait_for(str(command), lambda: socket.create_connection(("127.0.0.1", port)).close() is None)
        return port, pid

    def redis(self, *flags: object) -> tuple[int, int]:
        folder = tempfile.mkdtemp(dir=self.folder)
        return self.listening("redis-server", "--bind", "127.0.0.1", "--save", "", "--dir", folder, *flags, "--port")

    def replicated_redis(self) -> int:
        """The port of a Redis server with two replicas that are in sync."""
        port, _ = self.redis("--repl-diskless-sync-delay", 0)
        for _ in range(2):
            self.redis("--replicaof", "127.0.0.1", port)
        wait_for_redis_replicas(port)
        return port

    def olric(self, copies: int) -> int:
        """The port of one of three nodes, whose copies are asynchronous."""
        ports, gossip = [free_port() for _ in range(3)], [free_port() for _ in range(3)]
        for number, port in enumerate(ports):
            quorums = dict.fromkeys(["writeQuorum", "readQuorum", "memberCountQuorum"], 1)
            peers = [f"127.0.0.1:{other}" for other in gossip[:number]]
            settings = {
                "server": {"bindAddr": "127.0.0.1", "bindPort": port, "replicaCount": copies, "replicationMode": 1, **quorums},
                "memberlist": {"environment": "local", "bindAddr": "127.0.0.1", "bindPort": gossip[number], "peers": peers, "maxJoinAttempts": 1},
                "logging": {"level": "ERROR", "output": "stderr"},
            }
            (self.folder / f"{port}.yaml").write_text(json.dumps(settings))
            self.start("olric-server", "-c", self.folder / f"{port}.yaml")
            wait_for("Olric has joined", lambda: f":{port}" in redis_cli(ports[0], "cluster.routingtable"))
        return ports[0]


class ClusteredGround(Ground):
    """A ground with a cluster of three NATS servers."""

    def server_flags(self) -> list[object]:
        return []

    def start_nats(self) -> list[int]:
        routes = [f"nats://127.0.0.1:{free_port()}" for _ in range(3)]
        ports = []
        for number, route in enumerate(routes):
            name = f"server-{number}"
            cluster = ["-n", name, "--cluster_name", "bench", "--cluster", route, "--routes", ",".join(routes)]
            ports.append(self.start_server("-sd", self.folder / name, *cluster, *self.server_flags()))

        return ports


class ProductionGround(ClusteredGround):
    """The servers also have the settings that the manual requires."""

    def server_flags(self) -> list[object]:
        file = self.folder / "production.conf"
        if not file.exists():
            file.write_text('ping_interval: "2s"\nping_max: 2\njetstream { sync_interval: always }\n')

        return ["-c", file]


class Ring:
    """Nodes that are at rest, with all their copies."""

    def __init__(self, ground: Ground, nodes: int, *flags: object, under: Iterable[str] = (), with_log: bool = False, program: object = PROGRAM, subcommand: Iterable[str] = ()) -> None:
        self.ports = [free_port() for _ in range(nodes)]
        self.name = f"ring{self.ports[0]}"
        self.flags = ["--nats", ground.nats, "--platform", self.name]
        # Returns further headers for each HTTP request.
        self.headers: Callable[[], dict[str, str]] = dict

        # valgrind would count only the supervisor.
        supervision = ["--supervise", "false"] if under else []

        self.started_pids = []
        for number, (port, server) in enumerate(zip(self.ports, cycle(ground.nats.split(",")))):
            own = ["--nats", server, "--platform", self.name, "--node", f"node-{number}", "--http", f":{port}"]
            if with_log:
                own += ["--data-dir", f"{ground.folder}/data-{port}", "--snapshot-interval", "1m"]
            self.started_pids.append(ground.start(*under, program, *subcommand, *own, *flags, *supervision))

        wait_for("the ring is at rest", self.is_at_rest)
        self.pids = self.started_pids if under else [ground.supervised_node(pid) for pid in self.started_pids]
        self.connection = http.client.HTTPConnection("127.0.0.1", self.ports[0], timeout=30)

    def is_at_rest(self) -> bool:
        status = json.loads(output(PROGRAM, "status", "--json", *self.flags))
        return status["healthy"] and status["at_rest"] and sum(node["owned"] > 0 for node in status["nodes"]) == len(self.ports)

    def bench(self, in_flight: int, *flags: object, writes: bool = False, keys: int = LIBRARY_KEYS) -> dict[str, float]:
        load = ["--duration", f"{SECONDS}s", "--in-flight", in_flight, "--writes", 100 * writes, "--keys", keys]
        measured = json.loads(output(PROGRAM, "bench", "--json", *self.flags, *load, *flags))
        if measured["errors"] or measured["not_found"]:
            raise OSError(measured)
        return measured["writes" if writes else "reads"]

    def ask(self, method: str, path: str, body: bytes | None = None) -> bytes:
        content_type = {"Content-Type": "application/json"} if body else {}
        self.connection.request(method, path, body, content_type | self.headers())
        answer = self.connection.getresponse()
        text = answer.read()
        if answer.status >= 300 or b'"error"' in text:
            raise OSError(f"{method} {path}: {answer.status} {text[:300]!r}")
        return text

    def send_batches(self, bodies: list[bytes]) -> None:
        for body in bodies:
            self.ask("POST", "/v1/batch", body)

    def fill(self, keys: list[str], **fields: Any) -> None:
        self.send_batches(batch_bodies(keys, 2000, command="set", value=VALUE, **fields))

    def wait_for_entries(self, entries: int) -> None:
        """Returns once every node holds exactly so many entries, as owner or replica."""

        def held(port: int) -> int:
            with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=30)) as connection:
                connection.request("GET", "/stats")
                return json.load(connection.getresponse())["cache"]["entries"]

        wait_for(f"each node holds {entries} entries", lambda: all(held(port) == entries for port in self.ports))


class Pass(NamedTuple):
    """What callgrind counted in all threads during one run of a load."""

    instructions: float
    seconds: float
    profile: Path


class CountedNode(Ring):
    """A ring of one node under callgrind, with a load whose instruction count does not depend on timing."""

    CONNECTIONS = 64

    def __init__(self, ground: Ground, *flags: object, subcommand: Iterable[str] = ()) -> None:
        self.counts, self.dumps, self.pipes = ground.folder / "counts", 0, f"--vgdb-prefix={ground.folder}/vgdb"
        callgrind = ["valgrind", "--tool=callgrind", "--fair-sched=yes", self.pipes, f"--callgrind-out-file={self.counts}"]
        # The thread count would otherwise follow the machine. The long lease survives a busy machine.
        super().__init__(ground, 1, "--lease", "30s", *flags, under=["env", "TOKIO_WORKER_THREADS=2", *callgrind], subcommand=subcommand)
        connect = (http.client.HTTPConnection("127.0.0.1", self.ports[0], timeout=30) for _ in range(self.CONNECTIONS))
        self.connections = [ground.enter_context(contextlib.closing(connection)) for connection in connect]

    def dump(self) -> Path:
        """Writes the profile of the time since the previous dump."""
        # Without --max-invoke-ms=0, vgdb would use ptrace, which containers may forbid.
        output("vgdb", self.pipes, "--max-invoke-ms=0", f"--pid={self.pids[0]}", "dump")
        self.dumps += 1
        return Path(f"{self.counts}.{self.dumps}")

    def count(self, load: Callable[[], object], times: int) -> list[Pass]:
        """Runs `load` repeatedly. There are no gaps, so work that a pass defers is counted in the next one."""
        self.dump()
        began = time.monotonic()

        passes = []
        for _ in range(times):
            load()
            profile = self.dump()
            ended = time.monotonic()

            passes.append(Pass(number_in(r"(?m)^totals: (\d+)", profile.read_text()), ended - began, profile))
            began = ended

        return passes

    @contextlib.contextmanager
    def stopped(self) -> Iterator[None]:
        os.kill(self.pids[0], signal.SIGSTOP)
        try:
            os.waitpid(self.pids[0], os.WUNTRACED)
            yield
        finally:
            os.kill(self.pids[0], signal.SIGCONT)

    def send_in_waves(self, method: str, keys: list[str]) -> None:
        """Sends one request for each key."""
        body = json.dumps(VALUE).encode() if method == "PUT" else None
        self.send_waves(method, [(f"/v1/keys/{key}", body) for key in keys])

    def send_waves(self, method: str, requests: list[tuple[str, bytes | None]]) -> None:
        """Sends each path its body, with the headers of keys.lua, and one request at a time on each connection.

        The node is stopped while a wave is sent. It therefore finds a request on every connection when it wakes,
        however the processes are scheduled, and the number of requests that share a poll of the sockets is fixed.
        """
        for first in range(0, len(requests), self.CONNECTIONS):
            wave = list(zip(self.connections, requests[first:]))
            with self.stopped():
                for connection, (path, body) in wave:
                    connection.putrequest(method, path, skip_accept_encoding=True)
                    for name, value in self.headers().items():
                        connection.putheader(name, value)
                    if body:
                        connection.putheader("Content-Type", "application/json")
                        connection.putheader("Content-Length", str(len(body)))
                    connection.endheaders(body)
            for connection, (path, _) in wave:
                response = connection.getresponse()
                text = response.read()
                if response.status >= 300:
                    raise OSError(f"{method} {path}: {response.status} {text[:300]!r}")


def plain_load(ground: Ground, *flags: object) -> dict[str, float]:
    """One run of plain/load_test.go, which is built on first use."""
    monitors = ",".join(f"http://127.0.0.1:{port}" for port in ground.monitor_ports)
    return json.loads(output(plain_load_program(), "-nats", ground.nats, "-monitors", monitors, "-duration", f"{SECONDS}s", *flags))


@functools.cache
def plain_load_program() -> Path:
    program = BUILT.parent.resolve() / "tools/bin/plain-load"
    output("go", "-C", HERE / "plain", "test", "-c", "-buildvcs=false", "-o", program)
    return program


def wrk(port: int, method: str) -> dict[str, float]:
    said = output("wrk", "-t1", "-c64", f"-d{SECONDS}s", "-s", HERE / "keys.lua", f"http://127.0.0.1:{port}", "--", method)
    if "Non-2xx" in said or "Socket errors" in said:
        raise OSError(said)
    return {"per_second": number_in(r"Requests/sec:\s+([\d.]+)", said), "requests": number_in(r"(\d+) requests in", said)}
