"""Runs a release's program on a private NATS server, and archives what both have stored."""

import asyncio
import json
import os
import re
import subprocess
import sys
import tarfile
import tempfile
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from email.message import Message
from pathlib import Path
from typing import Any, Self

import nats

type Release = tuple[int, int]

ROOT = Path(__file__).resolve().parent.parent.parent
RING = "shop"
# The tests wait this long for each crashed member.
LEASE = "5s"
LIMIT_SECONDS = 120
POLL_SECONDS = 0.1
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def wait_for[T](what: str, look: Callable[[], T | None]) -> T:
    """Polls until `look` returns a true value. A failed request or a file that has just gone counts as false."""
    deadline = time.monotonic() + LIMIT_SECONDS
    last_error = None

    while time.monotonic() < deadline:
        try:
            if found := look():
                return found
        except OSError as error:
            last_error = error

        time.sleep(POLL_SECONDS)

    raise TimeoutError(f"not within {LIMIT_SECONDS} s: {what}") from last_error


@dataclass
class Response:
    headers: Message
    body: bytes

    def json(self) -> Any:
        return json.loads(self.body)


@dataclass
class Process:
    """A server or a node."""

    child: subprocess.Popen[bytes]
    log: Path

    def address(self, after: str) -> str:
        """Waits for the address that follows the text `after` in the log."""
        pattern = re.compile(rf"{after}.*?(127\.0\.0\.1:\d+)")
        return wait_for(after, lambda: pattern.search(self.log.read_text()))[1]

    def request(
        self, method: str, path: str, body: bytes | None = None, headers: dict[str, str] | None = None
    ) -> Response:
        url = f"http://{self.address('http listening')}{path}"
        request = urllib.request.Request(url, body, headers or {}, method=method)

        with HTTP.open(request, timeout=LIMIT_SECONDS) as response:
            return Response(response.headers, response.read())

    def get(self, path: str) -> Any:
        return self.request("GET", path).json()

    def wait_in_sync(self, count: int) -> None:
        """Waits until each partition is served, and has this many nodes in its in-sync set."""

        def is_settled(partition: dict[str, Any]) -> bool:
            in_sync = partition["in_sync"] if "in_sync" in partition else partition["replicas"]
            return partition["state"] == "serving" and len(in_sync) == count

        wait_for(f"{count} nodes are in sync", lambda: all(map(is_settled, self.get("/ring")["partitions"])))

    def stop(self) -> None:
        self.child.terminate()
        if (code := self.child.wait(LIMIT_SECONDS)) != 0:
            raise RuntimeError(f"{self.log.stem} has exited with code {code}")

    def kill(self) -> None:
        self.child.kill()
        self.child.wait()


@dataclass
class Recording:
    """One ring. All that is in `folder` at the end goes into the archive, and `facts` into its `recorded.json`."""

    program: Path
    release: Release
    folder: Path
    # For logs, and other files that are not archived.
    scratch: Path
    cleanup: ExitStack
    facts: dict[str, Any] = field(default_factory=dict)
    server: Process = field(init=False)

    @classmethod
    @contextmanager
    def start(cls, program: Path, release: Release) -> Iterator[Self]:
        with ExitStack() as cleanup:
            folder = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            scratch = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
            recording = cls(program, release, folder, scratch, cleanup)

            server = [str(ROOT / "nats/.bin/nats-server"), "-js", "-sd", "nats", "-a", "127.0.0.1", "-p", "-1"]
            recording.server = recording.spawn("nats-server", server, {})

            try:
                yield recording
            except Exception:
                for log in sorted(scratch.glob("*.log")):
                    print(f"---- {log.stem}\n{log.read_text()}", file=sys.stderr)
                raise

    def spawn(self, name: str, command: list[str], environment: dict[str, str]) -> Process:
        descriptor, log = tempfile.mkstemp(prefix=f"{name}.", suffix=".log", dir=self.scratch)
        with os.fdopen(descriptor, "wb") as output:
            child = subprocess.Popen(command, cwd=self.folder, env=environment, stdout=output, stderr=output)

        process = Process(child, Path(log))
        self.cleanup.callback(process.kill)
        return process

    def url(self) -> str:
        return f"nats://{self.server.address('Listening for client connections')}"

    def environment(self) -> dict[str, str]:
        # A supervising process would report each crash to the ring.
        supervise = "NATS_RING_SUPERVISE" if self.release >= (0, 3) else "NATS_RING_WATCHED"

        return {
            "NATS_RING_NATS": self.url(),
            "NATS_RING_PLATFORM": RING,
            "NATS_RING_DEGRADED_ABOVE": "never",
            "NO_COLOR": "1",
            supervise: "false",
        }

    def spawn_node(self, name: str, arguments: str, environment: dict[str, str] | None = None) -> Process:
        command = [str(self.program), *arguments.split(), "--node", name, "--http", "127.0.0.1:0", "--lease", LEASE]
        return self.spawn(name, command, self.environment() | (environment or {}))

    def start_node(self, name: str, arguments: str) -> Process:
        node = self.spawn_node(name, arguments)
        wait_for(f"{name} is ready", lambda: node.request("GET", "/ready"))
        return node

    def run(self, arguments: str) -> None:
        command = [str(self.program), *arguments.split(), "--timeout", "30s"]
        subprocess.run(command, cwd=self.folder, env=self.environment(), timeout=LIMIT_SECONDS, check=True)

    def data_dir_flags(self, name: str, snapshot_interval: str | None = None) -> str:
        folder, interval = ("data-dir", "snapshot-interval") if self.release >= (0, 3) else ("keep", "keep-every")
        return f"--{folder} {name}" + (f" --{interval} {snapshot_interval}" if snapshot_interval else "")

    def files_contain(self, pattern: str, text: str) -> bool:
        return any(text.encode() in file.read_bytes() for file in self.folder.glob(pattern))

    def write_snapshots_and_log(self, arguments: str, write: Callable[[Process, str], list[str]]) -> Process:
        """Leaves node-1 running, with one round of writes in its snapshots and another only in its log.

        `write` gets the label `snapshot` or `log`, and returns a text from the last write to each key.
        """
        node = self.start_node("node-1", f"{arguments} {self.data_dir_flags('node-1', '10s')}")
        node.wait_in_sync(1)

        texts = write(node, "snapshot")
        wait_for("the snapshots are written", lambda: all(self.files_contain("node-1/*.base", text) for text in texts))
        node.kill()

        node = self.start_node("node-1", f"{arguments} {self.data_dir_flags('node-1', '1h')}")
        node.wait_in_sync(1)

        # A crash before that would leave unused files.
        wait_for("the node has used its files", lambda: not any(self.folder.glob("node-1/*.loaded")))

        texts = write(node, "log")
        wait_for("the log is written", lambda: all(self.files_contain("node-1/*.log", text) for text in texts))

        if any(self.files_contain("node-1/*.base", text) for text in texts):
            raise RuntimeError("a snapshot has writes that should be only in the log")

        return node

    def nats_request(self, subject: str, body: Any, headers: dict[str, str] | None = None) -> Any:
        """Sends JSON to JetStream's API or to a stream, or an empty message for `None`."""

        async def exchange() -> bytes:
            async with await nats.connect(self.url()) as client:
                payload = b"" if body is None else json.dumps(body).encode()
                reply = await client.request(subject, payload, timeout=LIMIT_SECONDS, headers=headers)
                return reply.data

        response = json.loads(asyncio.run(exchange()))
        if "error" in response:
            raise RuntimeError(f"{subject}: {response['error']}")

        return response

    def add_stream(self, name: str) -> None:
        self.nats_request(f"$JS.API.STREAM.CREATE.{name}", {"name": name, "subjects": [f"{name.lower()}.*"]})

    def save(self, archive: Path) -> None:
        self.server.stop()

        facts = {"release": list(self.release), "time": int(time.time()), **self.facts}
        (self.folder / "recorded.json").write_text(json.dumps(facts, indent=2) + "\n")

        def without_owner(member: tarfile.TarInfo) -> tarfile.TarInfo:
            return member.replace(uid=0, gid=0, uname="", gname="", mtime=int(member.mtime), deep=False)

        with tarfile.open(archive, "w:gz") as tar:
            for path in sorted(self.folder.iterdir()):
                tar.add(path, path.name, filter=without_owner)
