"""The ways to add 1 to a counter.

`add` returns the new count, if the caller learns it. `id_seconds` is how long a request ID is remembered.
"""

from services import CACHE, WORKERS, publish, request_count


class Cache:
    name = "cache"
    id_seconds = 60

    def add(self, key: str, request_id: str) -> int | None:
        return request_count(CACHE, "POST", f"/v1/keys/{key}/incr", request_id=request_id)

    def read(self, key: str) -> int:
        return request_count(CACHE, "GET", f"/v1/keys/{key}")


class Calls:
    name = "calls"
    id_seconds = 600

    def add(self, key: str, request_id: str) -> int | None:
        return request_count(WORKERS, "POST", "/v1/call/add", {"key": key}, request_id)

    def read(self, key: str) -> int:
        return request_count(WORKERS, "POST", "/v1/call/count", {"key": key})


class Messages(Calls):
    name = "messages"
    id_seconds = 120

    def add(self, key: str, request_id: str) -> int | None:
        publish(f"counts.{key}", request_id)
        return None


class Sends(Calls):
    """Another key counts the same calls, and sends each on to the counter."""

    name = "sends"

    def add(self, key: str, request_id: str) -> int | None:
        return request_count(WORKERS, "POST", "/v1/call/forward", {"key": f"sender-{key}", "to": key}, request_id)


class Jobs(Calls):
    """Each call starts a slow job, whose result is the increment."""

    name = "jobs"

    def add(self, key: str, request_id: str) -> int | None:
        request_count(WORKERS, "POST", "/v1/call/start", {"key": key}, request_id)
        return None


Workload = Cache | Calls
