"""Uses the cache with the standard NATS client. Start a ring, then: pip install nats-py xxhash && python3 client.py"""

import asyncio
import contextlib
import json
import os
import re
import time
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import nats
import xxhash
from nats.aio.client import Client
from nats.errors import NoRespondersError

ATTEMPT_SECONDS = 2  # the node's deadline for one attempt
RESPONSE_SECONDS = 2.5  # longer, so that the node can say whether it executed the request
RETRY_SECONDS = 30  # longer than a failover, and shorter than the life of a request ID
PAUSE_SECONDS = 0.2
HEADER_BYTES = 256


class CacheError(Exception):
    """After the status 500 or 504, a write may have been executed."""

    def __init__(self, status: int, code: str, message: str) -> None:
        super().__init__(message)
        self.status = status
        self.code = code


def partition(key: str, partitions: int, key_hash: str) -> int:
    """The partition of the key, or of its {tag}."""
    tag = re.match(r"[^{]*\{([^}]+)\}", key)
    data = (tag[1] if tag else key).encode()

    if key_hash == "nats":
        fnv = 0x811C9DC5
        for byte in data:
            fnv = (fnv ^ byte) * 0x01000193 % 2**32
        return fnv % partitions

    # Jump consistent hash.
    state = xxhash.xxh3_64_intdigest(data)
    chosen = candidate = 0
    while candidate < partitions:
        chosen = candidate
        state = (state * 2862933555777941757 + 1) % 2**64
        candidate = int((chosen + 1) * (2**31 / ((state >> 33) + 1)))
    return chosen


async def attempt(nc: Client, subject: str, payload: bytes, headers: dict[str, str] | None = None) -> dict[str, Any]:
    # nats-py does not count the headers, and the server closes a connection that exceeds the limit.
    if len(payload) + HEADER_BYTES > nc.max_payload:
        raise CacheError(413, "too_large", f"a request of {len(payload)} bytes exceeds the NATS max_payload")

    try:
        reply = await nc.request(subject, payload, timeout=RESPONSE_SECONDS, headers=headers)
    except NoRespondersError:
        raise CacheError(503, "unavailable", f"not executed: no responders on {subject}") from None
    except nats.errors.TimeoutError:
        raise CacheError(504, "unknown", f"outcome unknown: no response on {subject}") from None

    response: dict[str, Any] = json.loads(reply.data)
    if status := (reply.headers or {}).get("Nats-Service-Error-Code"):
        raise CacheError(int(status), response["error"]["code"], response["error"]["message"])
    return response


async def query_ring(nc: Client, ring: str) -> dict[str, Any]:
    return await attempt(nc, f"{ring}.owner", b'{"key":"any"}')


@dataclass
class Cache:
    nc: Client
    ring: str
    partitions: int | None  # None if the node's release is older than 0.5
    key_hash: str

    @classmethod
    async def open(cls, nc: Client, ring: str) -> Cache:
        """Reads the ring's partition count and hash function, which never change."""
        response = await query_ring(nc, ring)
        return cls(nc, ring, response.get("partitions"), response.get("key_hash", ""))

    async def request(self, command: str, key: str, **fields: object) -> dict[str, Any]:
        """Sends a command to the key's owner. Retries share a request ID, by which the owner recognises them."""
        payload = json.dumps({"key": key, **fields}, ensure_ascii=False).encode()
        headers = {"Nats-Ring-Request-Id": uuid.uuid4().hex, "Nats-Ring-Timeout-Ms": str(ATTEMPT_SECONDS * 1000)}

        subject = any_node = f"{self.ring}.{command}"
        if self.partitions:
            subject = f"{self.ring}.p.{partition(key, self.partitions, self.key_hash)}.{command}"

        began = time.monotonic()
        unknown: CacheError | None = None
        while True:
            try:
                if unknown:
                    # On a broken link, a retry could wait in a buffer until the owner has forgotten the ID.
                    await query_ring(self.nc, self.ring)
                    headers["Nats-Ring-Retry-Age-Ms"] = str(int((time.monotonic() - began) * 1000))

                return await attempt(self.nc, subject, payload, headers)
            except CacheError as error:
                if error.status not in (429, 503, 504):
                    raise
                if error.status == 504:
                    unknown = unknown or error
                if time.monotonic() - began > RETRY_SECONDS:
                    # A rejected retry says nothing about an earlier attempt.
                    raise unknown or error from None
            except nats.errors.Error as error:  # such as a closed connection
                raise unknown or error from None

            # If the owner has failed, another node finds a replica or the next owner.
            subject = any_node
            await asyncio.sleep(PAUSE_SECONDS)

    async def get_or_load(self, key: str, load: Callable[[], Awaitable[object]]) -> object:
        """Returns the value. On a miss, one caller in the whole ring loads it while the others retry."""
        got = await self.request("get-or-load", key)
        if "permit" not in got:
            return got.get("value")  # None if the key is cached as not found

        try:
            value = await load()
            await self.store_loaded(key, value, got["permit"])
        except BaseException:
            with contextlib.suppress(Exception):  # the permit then expires by itself
                await self.request("give-up", key, if_version=got["permit"])
            raise
        return value

    async def store_loaded(self, key: str, value: object, permit: str) -> None:
        try:
            await self.request("set", key, value=value, ttl=60, if_version=permit)
        except CacheError as error:
            if error.code != "precondition_failed":  # the key was written during the load
                raise


async def main() -> None:
    servers = os.environ.get("NATS_URL", "nats://localhost:4222").split(",")
    # By default, the connection closes for good after two minutes without NATS.
    nc = await nats.connect(servers, max_reconnect_attempts=-1)
    cache = await Cache.open(nc, "cache-platform")

    await cache.request("set", "user:1", value="Alice", ttl=60)
    print("stored:", (await cache.request("get", "user:1"))["value"])

    await cache.request("delete", "user:1")
    print("deleted:", "still there" if (await cache.request("get", "user:1"))["found"] else "not found")

    async def slow_query() -> int:
        return 42

    values = [await cache.get_or_load("report", slow_query) for _ in range(2)]
    await cache.request("delete", "report")
    print(f"loaded once: {values[0]}, then {values[1]}")

    try:
        await cache.request("set", "user:2", value="Bob", ttl=-1)
    except CacheError as error:
        print(f"rejected: {error.status} {error.code}")

    await nc.drain()


if __name__ == "__main__":
    asyncio.run(main())
