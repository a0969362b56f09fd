"""Raw HTTP clients for state_rates.py. An HTTP library would add its own time."""

import json
import resource
import selectors
import socket
import time
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager
from threading import Event, Thread

# A watch's operation, and its query up to the key.
BALANCE = "balance?"


def connect(port: int) -> socket.socket:
    return socket.create_connection(("127.0.0.1", port), timeout=10)


def encode_call(operation: str, key: str) -> bytes:
    body = json.dumps({"key": key, "timed": True})
    head = f"POST /v1/call/{operation} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {len(body)}\r\n\r\n"

    return (head + body).encode()


def read_reply(connection: socket.socket) -> None:
    response = connection.recv(4096)
    assert response.startswith(b"HTTP/1.1 200"), response


def read_event(connection: socket.socket) -> None:
    received = b""
    while b"data: " not in received:
        chunk = connection.recv(4096)
        assert chunk and b"error" not in chunk, chunk
        received += chunk


def open_watch(port: int, key: str, read: str = BALANCE) -> socket.socket:
    """Returns after the first event."""
    connection = connect(port)
    connection.sendall(f"GET /v1/watch/{read}key={key} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
    read_event(connection)

    return connection


@contextmanager
def watching(port: int, keys: Iterable[str], read: str = BALANCE) -> Iterator[list[tuple[float, bytes]]]:
    """Keeps a watch of each key open, and collects what they receive and when. Fails if one ends or has an error."""
    _, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))

    chunks: list[tuple[float, bytes]] = []
    stopping = Event()

    with ExitStack() as stack:
        selector = stack.enter_context(selectors.DefaultSelector())
        for key in keys:
            connection = stack.enter_context(open_watch(port, key, read))
            connection.setblocking(False)
            selector.register(connection, selectors.EVENT_READ, connection)

        def collect() -> None:
            while not stopping.is_set():
                chunks.extend((time.monotonic(), ready.data.recv(4096)) for ready, _ in selector.select(0.1))

        collector = Thread(target=collect)
        collector.start()
        stack.callback(collector.join)
        stack.callback(stopping.set)

        yield chunks

    assert all(chunk and b"error" not in chunk for _, chunk in chunks)
