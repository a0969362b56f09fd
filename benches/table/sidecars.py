"""Sets up the stream BENCH, and the sidecars that consume it."""

import json
import socket
import tempfile
from collections.abc import Callable

from ground import PROGRAM, Ground, free_port, output, wait_for


def create_stream(ground: Ground, retention: str = "limits") -> None:
    settings = ["--subjects", "bench.*", "--retention", retention, "--defaults"]
    output("nats", "-s", ground.nats, "stream", "add", "BENCH", *settings)


def connect_publisher(ground: Ground) -> Callable[[int, object], None]:
    """Returns a function that publishes JSON for a key."""
    port = int(ground.nats.rpartition(":")[2])
    connection = ground.enter_context(socket.create_connection(("127.0.0.1", port), timeout=10))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.sendall(b'CONNECT {"verbose":false}\r\n')

    def publish(key: int, body: object) -> None:
        text = json.dumps(body)
        connection.sendall(f"PUB bench.k{key} {len(text)}\r\n{text}\r\n".encode())

    return publish


def wait_for_ring(ground: Ground, ring: str, nodes: int) -> None:
    def is_at_rest() -> bool:
        status = json.loads(output(PROGRAM, "status", "--json", "--nats", ground.nats, "--platform", ring))
        owners = sum(node["owned"] > 0 for node in status["nodes"])
        return bool(status["healthy"] and status["at_rest"] and owners == nodes)

    wait_for(f"{ring} is at rest", is_at_rest)


def production_flags(ground: Ground, *flags: str) -> list[str]:
    """The settings of a stateful sidecar in the tables. It syncs only if its other flags say so."""
    sync = [] if "--sync" in flags else ["--sync=false"]

    return ["--consistency", "quorum", "--data-dir", tempfile.mkdtemp(dir=ground.folder), *sync]


def require_quorum(ground: Ground, ring: str) -> None:
    output(PROGRAM, "consistency", "quorum", "--nats", ground.nats, "--platform", ring)


def attach_sidecar(ground: Ground, ring: str, name: str, worker_port: int, *flags: str) -> int:
    """Returns the sidecar's port."""
    port = free_port()
    node = ["--nats", ground.nats, "--platform", ring, "--node", name, "--http", f":{port}"]
    if "--state" in flags:
        node += production_flags(ground, *flags)

    ground.start(PROGRAM, "sidecar", *node, "--worker", f"http://127.0.0.1:{worker_port}", "--consume", "BENCH", *flags)

    return port
