"""Runs a command under chroot, and prints "connected" once it has found nats.ring.test in DNS and connected to it.

Usage: name_server.py ROOT COMMAND...; it needs a private network, in which it listens on ports 53 and 4222.
"""

import os
import select
import socket
import struct
import subprocess
import sys
import time

ADDRESS = "127.0.0.2"
NAME = b"\x04nats\x04ring\x04test\x00"
HEADER_BYTES = 12
TYPE_A = b"\x00\x01"
RESPONSE_FLAGS = 0x8180
LIMIT_SECONDS = 60


def response_to(query: bytes) -> bytes:
    name_end = query.index(0, HEADER_BYTES) + 1
    question = query[HEADER_BYTES : name_end + 4]
    is_known = question.startswith(NAME + TYPE_A)

    header = query[:2] + struct.pack(">5H", RESPONSE_FLAGS, 1, is_known, 0, 0)
    record = question + struct.pack(">IH", 60, 4) + socket.inet_aton(ADDRESS)

    return header + question + (record if is_known else b"")


def serve_names_until_connected(name_server: socket.socket, listener: socket.socket) -> None:
    """Uses no thread, because glibc loads a library to end one, and cannot find it under chroot."""
    deadline = time.monotonic() + LIMIT_SECONDS

    while (seconds_left := deadline - time.monotonic()) > 0:
        readable, _, _ = select.select([name_server, listener], [], [], seconds_left)
        if listener in readable:
            return

        if name_server in readable:
            query, client = name_server.recvfrom(4096)
            name_server.sendto(response_to(query), client)

    raise TimeoutError("the command did not connect")


def main() -> None:
    name_server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    name_server.bind(("127.0.0.1", 53))
    listener = socket.create_server((ADDRESS, 4222))

    os.chroot(sys.argv[1])
    with subprocess.Popen(sys.argv[2:], cwd="/") as command:
        try:
            serve_names_until_connected(name_server, listener)
        finally:
            command.kill()

    print("connected")


if __name__ == "__main__":
    main()
