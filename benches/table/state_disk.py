"""Measures what a stateful node writes to disk, and how the length of its log affects a cold start."""

import os
import signal
import time
from pathlib import Path
from urllib.request import urlopen

from ground import HERE, PROGRAM, Ground, free_port, number_in, output, wait_for
from pages import report
from rounds import compare
from sidecars import wait_for_ring

KEYS = int(os.environ.get("KEYS") or 1_000_000)
STATE_BYTES = 2000
CALLERS = 64
SNAPSHOT_ROUNDS = 3
START_SECONDS_MAX = 600


class DiskNode:
    """A ring of one sidecar. Every replica writes the same files, so further nodes would only share the disk."""

    def __init__(self, ground: Ground, ring: str) -> None:
        self.ground = ground
        self.ring = ring
        self.port = free_port()
        self.data_dir = ground.folder / ring
        self.calls = 0

        self.worker_port, _ = ground.listening("node", HERE / "documents.js", STATE_BYTES)
        self.pid = self.start()
        wait_for_ring(ground, ring, 1)

        while self.calls < KEYS:
            self.write()

    def start(self) -> int:
        node = ["--nats", self.ground.nats, "--platform", self.ring, "--node", "w0", "--http", f":{self.port}"]
        storage = ["--data-dir", str(self.data_dir), "--memory", "16GiB", "--sync=false"]

        # Without this file, a start would also wait for the lease of the killed process.
        storage += ["--life-file", str(self.data_dir.with_suffix(".life"))]
        worker = ["--worker", f"http://127.0.0.1:{self.worker_port}"]

        return self.ground.start(PROGRAM, "sidecar", "--state", "--supervise", "false", *node, *storage, *worker)

    def write(self) -> None:
        """Changes the next keys for a second."""
        load = ["-t1", f"-c{CALLERS}", "-d1s", "--timeout", "30s", "-s", HERE / "sweep.lua"]
        summary = output("wrk", *load, f"http://127.0.0.1:{self.port}/v1/call/put", "--", KEYS, self.calls)
        if "Non-2xx" in summary or "Socket errors" in summary:
            raise OSError(summary)

        self.calls += int(number_in(r"(\d+) requests in", summary))

    def size_of(self, pattern: str) -> int:
        return sum(path.stat().st_size for path in self.data_dir.glob(pattern))

    def logs(self) -> set[Path]:
        return set(self.data_dir.glob("*.log"))

    def write_until_round_has_ended(self) -> None:
        """No call runs during the last part of the round."""
        logs = self.logs()

        while self.logs() == logs:
            self.write()

        wait_for("the round has ended", lambda: not self.logs() & logs)

    def written_bytes(self) -> float:
        return number_in(r"(?m)^write_bytes: (\d+)", Path(f"/proc/{self.pid}/io").read_text())

    def cold_start_seconds(self) -> float:
        """From the start of the process until it serves a key. The files are in the page cache."""
        os.kill(self.pid, signal.SIGKILL)
        os.waitpid(self.pid, 0)

        started_at = time.monotonic()
        self.pid = self.start()

        while not self.serves():
            assert time.monotonic() < started_at + START_SECONDS_MAX, "the node does not start"
            time.sleep(0.02)

        return time.monotonic() - started_at

    def serves(self) -> bool:
        try:
            with urlopen(f"http://127.0.0.1:{self.port}/v1/state/key-1", timeout=10) as response:
                return len(response.read()) > STATE_BYTES
        except OSError:
            return False


def disk() -> None:
    with Ground() as ground:
        node = DiskNode(ground, "disk")
        node.write_until_round_has_ended()

        bytes_before = node.written_bytes()
        calls_before = node.calls
        for _ in range(SNAPSHOT_ROUNDS):
            node.write_until_round_has_ended()

        ratio = (node.written_bytes() - bytes_before) / ((node.calls - calls_before) * STATE_BYTES)
        report("Bytes that a node writes to disk, per byte of changed state", f"{ratio:.2f}")


def starts() -> None:
    with Ground() as ground:
        short = DiskNode(ground, "short")
        short.write_until_round_has_ended()

        long = DiskNode(ground, "long")
        long.write_until_round_has_ended()

        # Any longer log would begin a round, at the latest after a start, and then be gone for the next one.
        logs = long.logs()
        while long.size_of("*.log") < long.size_of("*.base"):
            long.write()

        for node in (long, short):
            print(f"{node.ring}: {node.size_of('*.base'):,} bytes of snapshots, {node.size_of('*.log'):,} of log")

        def long_start_seconds() -> float:
            seconds = long.cold_start_seconds()
            assert logs <= long.logs(), "a round has removed the log"

            return seconds

        compare(
            "Cold start with the longest log",
            long_start_seconds,
            "Just after a round of snapshots",
            short.cold_start_seconds,
            "{:.1f} s",
        )
