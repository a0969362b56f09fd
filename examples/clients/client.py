"""Uses the cache with the standard NATS client. Start a ring, then: pip install nats-py && python3 client.py"""

import asyncio
import contextlib
import json
import os
import re
from collections.abc import Awaitable, Callable
from typing import Any

import nats
from nats.aio.client import Client
from nats.errors import NoRespondersError

RING = "cache-platform"
PARTITIONS = 64
TIMEOUT = 6  # seconds: longer than the node's own 5 s deadline


class Rejected(Exception):
    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


async def request(
    nc: Client, subject: str, payload: bytes = b"", headers: dict[str, str] | None = None
) -> dict[str, Any]:
    reply = await nc.request(subject, payload, timeout=TIMEOUT, headers=headers)
    response: dict[str, Any] = json.loads(reply.data)
    if status := (reply.headers or {}).get("Nats-Service-Error-Code"):
        raise Rejected(int(status), response["error"]["code"], response["error"]["message"])
    return response


def partition(key: str) -> int:
    """FNV-1a (32 bit) of the key, or of its {tag}, modulo the number of partitions."""
    tag = re.match(r"[^{]*\{([^}]+)\}", key)
    hashed = 0x811C9DC5
    for byte in (tag[1] if tag else key).encode():
        hashed = (hashed ^ byte) * 0x01000193 & 0xFFFFFFFF
    return hashed % PARTITIONS


async def get_or_load(nc: Client, key: str, load: Callable[[], Awaitable[object]]) -> object:
    """Returns the value. On a miss, one caller in the whole ring loads it while the others wait."""
    while True:
        try:
            got = await request(nc, f"{RING}.get-or-load", json.dumps({"key": key}).encode())
        except Rejected as rejected:
            if rejected.code != "loading":
                raise
            continue  # another caller is loading the value
        if "permit" not in got:
            return got.get("value")  # None if the key is cached as not found
        try:
            value = await load()
        except BaseException:
            permit = {"key": key, "if_version": got["permit"]}
            with contextlib.suppress(Exception):  # the permit then expires by itself
                await request(nc, f"{RING}.give-up", json.dumps(permit).encode())
            raise
        loaded = {"key": key, "value": value, "ttl": 60, "if_version": got["permit"]}
        try:
            await request(nc, f"{RING}.set", json.dumps(loaded).encode())
        except Rejected as rejected:
            if rejected.code != "precondition_failed":  # the key was written during the load
                raise
        return value


async def main() -> None:
    nc = await nats.connect(os.environ.get("NATS_URL", "nats://localhost:4222"))

    # Through any node, with the key in the JSON.
    await request(nc, f"{RING}.set", json.dumps({"key": "user:1", "value": "Alice", "ttl": 60}).encode())
    response = await request(nc, f"{RING}.get", json.dumps({"key": "user:1"}).encode())
    print("any node:", response["value"])

    # Key in the subject: one hop if the server has the subject mapping.
    await request(nc, f"{RING}.key.set.user:2", b"Bob", {"Nats-Ring-Ttl": "60"})
    value = (await request(nc, f"{RING}.key.get.user:2"))["value"]
    await request(nc, f"{RING}.key.delete.user:2")
    found = (await request(nc, f"{RING}.key.get.user:2"))["found"]
    print(f"key in the subject: {value}, then {'still there' if found else 'nothing'}")

    # Partition computed by the client: one hop without a mapping.
    number = partition("user:1")
    response = await request(nc, f"{RING}.p.{number}.get.user:1")
    print(f"partition {number}: {response['value']}")

    async def slow_query() -> int:
        return 42

    values = [await get_or_load(nc, "report", slow_query) for _ in range(2)]
    await request(nc, f"{RING}.key.delete.report")
    print(f"loaded once: {values[0]}, then {values[1]}")

    try:
        await request(nc, f"{RING}.key.set.user:3", b"Carol", {"Nats-Ring-Ttl": "-1"})
    except Rejected as rejected:
        print(f"rejected: {rejected.status} {rejected.code}")

    try:
        await request(nc, "no-such-ring.key.get.user:1")
    except NoRespondersError:
        print("no responders: not executed")  # nats.errors.TimeoutError: possibly executed

    await nc.drain()


if __name__ == "__main__":
    asyncio.run(main())
