"""The recipes of docs/guides/recipes.md, with Flask. Each uses its own keys.

nats-ring dev --state -- sh -c 'exec python3 -m gunicorn --bind 127.0.0.1:$PORT --threads 64 recipes:app'
"""

import json
import os
import secrets
import time
from bisect import bisect
from collections.abc import Callable
from itertools import accumulate
from typing import Any
from urllib.request import Request, urlopen

from flask import Flask, abort, request

Json = dict[str, Any]

PAGE_BYTES = int(os.environ.get("PAGE_BYTES", "32000"))
QUEUE_BYTES = int(os.environ.get("QUEUE_BYTES", "256000"))
WEBHOOK_URL = os.environ.get("WEBHOOK_URL", "http://127.0.0.1:8000/events")
WINDOW_JOBS = 4
PRESENCE_SECONDS = float(os.environ.get("PRESENCE_SECONDS", "30"))
SILENCE_SECONDS = float(os.environ.get("SILENCE_SECONDS", "60"))


def size_of(value: Any) -> int:
    return len(json.dumps(value))


def append(turn: Json) -> Json:
    entry = {"id": secrets.token_hex(8), "text": turn["body"]["text"]}
    if size_of(entry) > PAGE_BYTES / 2:
        abort(400, "The text is too long")

    history = turn["state"] or {"pages": 0, "entries": []}
    entries = [*history["entries"], entry]

    ends = list(accumulate(map(size_of, entries)))
    if ends[-1] < 2 * PAGE_BYTES:
        return {"state": {**history, "entries": entries}}

    count = bisect(ends, PAGE_BYTES)
    pages = history["pages"] + 1
    page = {"key": f"{turn['key']}/{pages}", "operation": "store", "body": entries[:count]}

    return {"state": {**history, "pages": pages, "entries": entries[count:]}, "send": [page]}


def store(turn: Json) -> Json:
    return {"state": turn["body"]}


def messages(turn: Json) -> Json:
    history = turn["state"] or {"pages": 0, "entries": []}
    ids = [entry["id"] for entry in history["entries"]]
    cursor = (turn["body"] or {}).get("cursor")

    if cursor not in ids:
        return {"reply": {**history, "snapshot": True, "cursor": ids[-1] if ids else ""}}

    return {"reply": {"entries": history["entries"][ids.index(cursor) + 1 :], "cursor": ids[-1]}}


def enqueue(turn: Json) -> Json:
    queue = [*(turn["state"] or []), {"id": turn["id"], "event": turn["body"]["event"]}]
    if size_of(queue) > QUEUE_BYTES:
        abort(429, "The queue is full")

    return {"state": queue} if "head" in turn.get("jobs", {}) else deliver_head(queue)


def deliver_head(queue: list[Json]) -> Json:
    return {"state": queue, "jobs": {"head": {"operation": "deliver", "body": queue[0], "attempts": 100}}}


def deliver(job: Json) -> Json:
    headers = {"Content-Type": "application/json", "Idempotency-Key": job["body"]["id"]}
    webhook = Request(WEBHOOK_URL, json.dumps(job["body"]["event"]).encode(), headers)

    with urlopen(webhook, timeout=10) as response:
        # urlopen follows a redirect with a GET, and without the event.
        if response.url != WEBHOOK_URL:
            abort(502, f"The endpoint redirects to {response.url}")

        return {"result": response.status}


def after_deliver(turn: Json) -> Json:
    head, *rest = turn["state"]
    if "error" in turn:
        app.logger.error("dropping the event %s: %s", head, turn["error"])

    return deliver_head(rest) if rest else {"clear": ["state"]}


def start_batch(turn: Json) -> Json:
    if "jobs" in turn:
        abort(409, "The batch is running")

    return fill_window({"waiting": turn["body"]["items"], "started": 0, "total": 0, "failed": 0}, running=0)


def fill_window(batch: Json, running: int) -> Json:
    items = batch["waiting"][: WINDOW_JOBS - running]
    jobs = {str(number): {"operation": "work", "body": item} for number, item in enumerate(items, batch["started"])}

    state = {**batch, "waiting": batch["waiting"][len(items) :], "started": batch["started"] + len(items)}
    return {"state": state, "jobs": jobs}


def after_work(turn: Json) -> Json:
    batch = turn["state"]

    if "error" in turn:
        batch["failed"] += 1
    else:
        batch["total"] += turn["result"]

    return fill_window(batch, running=len(turn.get("jobs", {})))


def work(job: Json) -> Json:
    """Stands in for slow work."""
    time.sleep(job["body"] / 1000)

    return {"result": job["body"]}


def set_status(turn: Json) -> Json:
    order = turn["state"] or {"version": 0}
    change = {"status": turn["body"]["status"], "version": max(order["version"] + 1, time.time_ns() // 1000)}
    summary = {"subject": "summaries.orders", "body": {"key": turn["key"], **change}}

    return {"state": {**order, **change}, "publish": [summary]}


def here(turn: Json) -> Json:
    room = {**(turn["state"] or {}), turn["body"]["user"]: time.time() + PRESENCE_SECONDS}

    return {"state": room, "timers": {"sweep": min(room.values()) - time.time()}}


def sweep(turn: Json) -> Json:
    room = {user: until for user, until in turn["state"].items() if until > time.time()}
    if not room:
        return {"clear": ["state"]}

    return {"state": room, "timers": {"sweep": min(room.values()) - time.time()}}


def who(turn: Json) -> Json:
    return {"reply": sorted(turn["state"] or {})}


def sell(turn: Json) -> Json:
    shop = turn["state"] or {"total": 0, "reported": 0}
    shop["total"] += turn["body"]["amount"]

    # Setting the timer again would postpone it for as long as sales continue.
    return {"state": shop} if "report" in turn.get("timers", {}) else {"state": shop, "timers": {"report": 1}}


def report(turn: Json) -> Json:
    shop = turn["state"]
    change = {"key": "dashboard", "operation": "add", "body": shop["total"] - shop["reported"]}

    return {"state": {**shop, "reported": shop["total"]}, "send": [change]}


def add(turn: Json) -> Json:
    return {"state": (turn["state"] or 0) + turn["body"]}


def silence(turn: Json) -> Json:
    return {"publish": [{"subject": f"devices.{turn['key']}", "body": {"check": turn["state"]["heartbeats"]}}]}


def on_message(turn: Json) -> Json:
    device = turn["state"] or {"heartbeats": 0, "checks": 0}
    body = turn.get("body")

    if not isinstance(body, dict) or "check" not in body:
        heard = {**device, "heartbeats": device["heartbeats"] + 1, "checks": 0}
        return {"state": heard, "timers": {"silence": SILENCE_SECONDS}}

    if body["check"] != device["heartbeats"]:
        return {}

    if device["checks"] == 0:
        return {"state": {**device, "checks": 1}, "timers": {"silence": SILENCE_SECONDS}}

    return {"publish": [{"subject": "alarms.silent", "body": turn["key"]}]}


def get(turn: Json) -> Json:
    return {"reply": turn["state"]}


CALLS = [append, enqueue, start_batch, set_status, here, sell]
READS = [get, messages, who]
SENDS = [store, add]
TIMERS = [sweep, report, silence]
JOBS = [deliver, after_deliver, work, after_work]

HANDLERS: dict[str, Callable[[Json], Json]] = {
    handler.__name__: handler for handler in CALLS + READS + SENDS + TIMERS + JOBS
}

app = Flask(__name__)


@app.get("/health")
def health() -> Json:
    return {
        "operations": [handler.__name__ for handler in CALLS],
        "reads": [handler.__name__ for handler in READS],
        "internal": [handler.__name__ for handler in SENDS],
        "jobs": {"deliver": 16, "work": 16},
    }


@app.post("/call/<operation>")
@app.post("/job/<operation>")
def run(operation: str) -> Json:
    return HANDLERS[operation](request.get_json())


@app.post("/result")
def result() -> Json:
    return HANDLERS[f"after_{request.get_json()['operation']}"](request.get_json())


@app.post("/timer")
def timer() -> Json:
    return HANDLERS[request.get_json()["name"]](request.get_json())


@app.post("/message")
def message() -> Json:
    return on_message(request.get_json())
