"""Starts a cluster of three Restate servers, with the worker restate_bank.cjs."""

import json
from pathlib import Path
from urllib.request import Request, urlopen

from ground import BUILT, HERE, Ground, free_port, wait_for

MODULES = BUILT.parent / "tools/restate/node_modules"
JSON_TYPE = {"Content-Type": "application/json"}

# Two copies survive the loss of one node, as a quorum of three replicas does. The other settings turn off work that the
# ring does not do either, or are the fastest that were found for three servers on two cores.
SETTINGS = """
cluster-name = "bench"
node-name = "node-{number}"
base-dir = "{folder}"
auto-provision = {is_first}
default-replication = 2
default-num-partitions = 3
default-journal-retention = "0s"
disable-telemetry = true
disable-prometheus = true
log-filter = "error"
rocksdb-perf-level = "disable"
listen-mode = "tcp"
bind-address = "127.0.0.1:{node_port}"
advertised-address = "http://127.0.0.1:{node_port}"

[metadata-client]
addresses = {addresses}

[networking]
disable-compression = true

[admin]
bind-address = "127.0.0.1:{admin_port}"

[ingress]
bind-address = "127.0.0.1:{ingress_port}"

[worker]
max-command-batch-size = 256

[worker.storage]
rocksdb-disable-statistics = true

[log-server]
rocksdb-disable-statistics = true
rocksdb-disable-wal-compression = true
rocksdb-disable-wal-fsync = {skips_sync}
"""


def post(port: int, path: str, body: object) -> bytes:
    request = Request(f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), JSON_TYPE)

    with urlopen(request, timeout=10) as response:
        return bytes(response.read())


def start_servers(ground: Ground, syncs: bool) -> tuple[int, int]:
    """Returns the first server's ports for calls and for administration."""
    node_ports, admin_ports, ingress_ports = ([free_port() for _ in range(3)] for _ in range(3))
    program = next(MODULES.glob("@restatedev/restate-server-*/bin/restate-server"))

    for number, node_port in enumerate(node_ports):
        settings = SETTINGS.format(
            number=number,
            folder=ground.folder / f"restate-{node_port}",
            is_first=json.dumps(number == 0),
            node_port=node_port,
            addresses=json.dumps([f"http://127.0.0.1:{port}" for port in node_ports]),
            admin_port=admin_ports[number],
            ingress_port=ingress_ports[number],
            skips_sync=json.dumps(not syncs),
        )

        file = ground.folder / f"restate-{node_port}.toml"
        file.write_text(settings)
        ground.start(program, "--config-file", file)

    return ingress_ports[0], admin_ports[0]


def start_restate(ground: Ground, syncs: bool) -> tuple[int, int]:
    """Returns the ports for calls and for the worker's totals."""
    # No setting keeps the server from asking GitHub for its latest release.
    if len(Path("/proc/net/route").read_text().splitlines()) > 1:
        raise OSError("Restate must run without a network, as `make bench-state` runs it")

    port, admin_port = start_servers(ground, syncs)

    worker_port = free_port()
    variables = [f"NODE_PATH={MODULES}", "NODE_ENV=production", "RESTATE_LOGGING=ERROR"]
    totals_port, _ = ground.listening("env", *variables, "node", HERE / "restate_bank.cjs", worker_port)

    def serves_some_keys() -> bool:
        for number in range(100):
            post(port, f"/account/key-{number}/add", {"by": 1})

        return True

    deployment = {"uri": f"http://127.0.0.1:{worker_port}"}
    wait_for("Restate knows the worker", lambda: post(admin_port, "/deployments", deployment))
    wait_for("Restate serves all partitions", serves_some_keys)

    return port, totals_port
