"""Starts what is measured, on loopback, and runs the load generators against it."""

import contextlib
import http.client
import json
import os
import re
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
BUILT = Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target")) / "release"
PROGRAM = os.environ.get("NATS_RING_PROGRAM", str(BUILT / "nats-ring"))
BARE = str(BUILT / "bare")
SECONDS = int(os.environ.get("SECONDS_EACH") or 2)
VALUE = "v" * 98

os.environ["PATH"] = os.pathsep.join(map(str, [ROOT / "nats/.bin", BUILT.parent / "tools/bin", os.environ["PATH"]]))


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


class Ground(contextlib.ExitStack):
    """A NATS server and a folder; all that was started ends with it."""

    def __enter__(self) -> "Ground":
        self.folder = Path(self.enter_context(tempfile.TemporaryDirectory()))
        port, _ = self.listening("nats-server", "-js", "-sd", self.folder, "-a", "127.0.0.1", "-p")
        self.nats = f"nats://127.0.0.1:{port}"
        return self

    def start(self, *command: object) -> int:
        quiet = subprocess.DEVNULL
        process = self.enter_context(subprocess.Popen(list(map(str, command)), stdout=quiet, stderr=quiet))
        self.callback(process.kill)
        return process.pid

    def listening(self, *command: object) -> tuple[int, int]:
        """Port and process of a program whose last argument is its port."""
        port = free_port()
        pid = self.start(*command, port)
        wait_for(str(command), lambda: socket.create_connection(("127.0.0.1", port)).close() is None)
        return port, pid

    def redis(self) -> tuple[int, int]:
        return self.listening("redis-server", "--bind", "127.0.0.1", "--save", "", "--dir", self.folder, "--port")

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
            wait_for("Olric has joined", lambda: f":{port}" in output("redis-cli", "-h", "127.0.0.1", "-p", ports[0], "cluster.routingtable"))
        return ports[0]


class Ring:
    """Nodes that are at rest, with all their copies."""

    def __init__(self, ground: Ground, nodes: int, *flags: object, under: Iterable[str] = ()) -> None:
        self.ports = [free_port() for _ in range(nodes)]
        self.flags = ["--nats", ground.nats, "--platform", f"ring{self.ports[0]}"]
        node = [*under, PROGRAM, *self.flags, *flags, "--watched", "false"]
        self.pids = [ground.start(*node, "--node", f"node-{n}", "--http", f":{port}") for n, port in enumerate(self.ports)]
        wait_for("the ring is at rest", self.is_at_rest)
        self.connection = http.client.HTTPConnection("127.0.0.1", self.ports[0], timeout=30)

    def is_at_rest(self) -> bool:
        status = json.loads(output(PROGRAM, "status", "--json", *self.flags))
        return status["healthy"] and status["at_rest"] and sum(node["owned"] > 0 for node in status["nodes"]) == len(self.ports)

    def bench(self, in_flight: int, *flags: object, writes: bool = False, keys: int = 2000) -> dict[str, float]:
        load = ["--duration", f"{SECONDS}s", "--in-flight", in_flight, "--writes", 100 * writes, "--keys", keys]
        measured = json.loads(output(PROGRAM, "bench", "--json", *self.flags, *load, *flags))
        if measured["errors"] or measured["not_found"]:
            raise OSError(measured)
        return measured["writes" if writes else "reads"]

    def ask(self, method: str, path: str, body: bytes | None = None) -> bytes:
        self.connection.request(method, path, body, {"Content-Type": "application/json"} if body else {})
        answer = self.connection.getresponse()
        text = answer.read()
        if answer.status >= 300 or b'"error"' in text:
            raise OSError(f"{method} {path}: {answer.status} {text[:300]!r}")
        return text

    def fill(self, keys: Iterable[str], **fields: Any) -> None:
        commands = [{"command": "set", "key": key, "value": VALUE, **fields} for key in keys]
        for first in range(0, len(commands), 2000):
            self.ask("POST", "/v1/batch", json.dumps(commands[first : first + 2000]).encode())


def wrk(port: int, method: str) -> dict[str, float]:
    said = output("wrk", "-t1", "-c64", f"-d{SECONDS}s", "-s", HERE / "keys.lua", f"http://127.0.0.1:{port}", "--", method)
    if "Non-2xx" in said or "Socket errors" in said:
        raise OSError(said)
    return {"per_second": number_in(r"Requests/sec:\s+([\d.]+)", said), "requests": number_in(r"(\d+) requests in", said)}
