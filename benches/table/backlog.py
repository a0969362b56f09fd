"""The messages that summing_worker.js and Kafka Streams sum, and the check of their sums."""

import functools
import json
import socket
from collections import Counter
from collections.abc import Mapping
from typing import Any, BinaryIO, NamedTuple
from urllib.request import urlopen

from ground import HERE, Ground

# kafka/Peer.java builds the same bodies, of 100 bytes.
AMOUNTS = range(1, 8)
BODIES = [json.dumps({"amount": amount, "padding": "v" * 75}, separators=(",", ":")) for amount in AMOUNTS]
# Two chunks are in flight. A stream drops messages if too many wait to be stored.
CHUNK_MESSAGES = 2000


class Backlog(NamedTuple):
    """Messages for each key in turn."""

    keys: int
    messages: int

    def key(self, number: int) -> str:
        return f"bench.k{number % self.keys}"


@functools.cache
def sums_of(backlog: Backlog) -> Counter[str]:
    sums: Counter[str] = Counter()

    for first in range(min(backlog.keys, backlog.messages)):
        numbers = range(first, backlog.messages, backlog.keys)
        sums[backlog.key(first)] = sum(AMOUNTS[number % len(AMOUNTS)] for number in numbers)

    return sums


def check_sums(system: str, sums: Mapping[str, int], expected: Mapping[str, int]) -> None:
    if wrong := [key for key in {*sums, *expected} if sums.get(key) != expected.get(key)]:
        example = f"'{wrong[0]}' has {sums.get(wrong[0])} instead of {expected.get(wrong[0])}"
        raise AssertionError(f"{system} has wrong sums for {len(wrong):,} keys: {example}")


def cpu_report(seconds: Mapping[str, float], backlog: Backlog) -> str:
    parts = (f"{name} {total * 1e6 / backlog.messages:.1f} µs" for name, total in seconds.items())
    return f"CPU per message: {', '.join(parts)}"


def encode_chunk(backlog: Backlog, first: int) -> bytes:
    """Only the last message requests an acknowledgement."""
    numbers = range(first, min(first + CHUNK_MESSAGES, backlog.messages))
    commands = []

    for number in numbers:
        body = BODIES[number % len(BODIES)]
        reply = " stored" if number == numbers[-1] else ""
        commands.append(f"PUB {backlog.key(number)}{reply} {len(body)}\r\n{body}\r\n")

    return "".join(commands).encode()


def read_acknowledgement(connection: socket.socket, lines: BinaryIO) -> None:
    while not (line := lines.readline()).startswith(b"{"):
        if not line or line.startswith(b"-ERR"):
            raise OSError(f"the NATS server has closed the connection: {line!r}")

        if line.startswith(b"PING"):
            connection.sendall(b"PONG\r\n")

    if "error" in json.loads(line):
        raise OSError(f"the stream has rejected a message: {line!r}")


def publish(ground: Ground, backlog: Backlog) -> None:
    """Returns once the stream has stored all messages."""
    port = int(ground.nats.rpartition(":")[2])

    with socket.create_connection(("127.0.0.1", port), timeout=60) as connection, connection.makefile("rb") as lines:
        connection.sendall(b'CONNECT {"verbose":false}\r\nSUB stored 1\r\n')

        for first in range(0, backlog.messages, CHUNK_MESSAGES):
            connection.sendall(encode_chunk(backlog, first))
            if first > 0:
                read_acknowledgement(connection, lines)

        read_acknowledgement(connection, lines)


class SummingWorker:
    """A process of summing_worker.js."""

    def __init__(self, ground: Ground, messages_per_turn: int) -> None:
        self.port, self.pid = ground.listening("node", HERE / "summing_worker.js", messages_per_turn)

    def get(self, path: str) -> Any:
        with urlopen(f"http://127.0.0.1:{self.port}/{path}", timeout=10) as response:
            return json.load(response)
