"""The recipes of docs/guides/recipes.md, with Flask. Each uses its own keys.

nats-ring dev --state -- sh -c 'exec python3 -m gunicorn --bind 127.0.0.1:$PORT recipes:app'
"""

import os
import time
from collections.abc import Callable
from typing import Any

from flask import Flask, request

Json = dict[str, Any]

PAGE_ENTRIES = int(os.environ.get("PAGE_ENTRIES", "100"))
PRESENCE_SECONDS = float(os.environ.get("PRESENCE_SECONDS", "30"))
SILENCE_SECONDS = float(os.environ.get("SILENCE_SECONDS", "60"))


def append(turn: Json) -> Json:
    history = turn["state"] or {"pages": 0, "entries": []}
    history["entries"].append(turn["body"]["entry"])

    if len(history["entries"]) < 2 * PAGE_ENTRIES:
        return {"state": history}

    pages = history["pages"] + 1
    page = {"key": f"{turn['key']}/{pages}", "operation": "store", "body": history["entries"][:PAGE_ENTRIES]}

    return {"state": {"pages": pages, "entries": history["entries"][PAGE_ENTRIES:]}, "send": [page]}


def store(turn: Json) -> Json:
    return {"state": turn["body"]}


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
        return {"state": {"heartbeats": device["heartbeats"] + 1, "checks": 0}, "timers": {"silence": SILENCE_SECONDS}}

    if body["check"] != device["heartbeats"]:
        return {}

    if device["checks"] == 0:
        return {"state": {**device, "checks": 1}, "timers": {"silence": SILENCE_SECONDS}}

    return {"publish": [{"subject": "alarms.silent", "body": turn["key"]}]}


def get(turn: Json) -> Json:
    return {"reply": turn["state"]}


HANDLERS: dict[str, Callable[[Json], Json]] = {
    handler.__name__: handler for handler in (append, store, here, sweep, who, sell, report, add, silence, get)
}

app = Flask(__name__)


@app.get("/health")
def health() -> Json:
    operations = ["append", "here", "sell"]
    return {"operations": operations, "reads": ["get", "who"], "internal": ["store", "add"], "nulls": "ignore"}


@app.post("/call/<operation>")
def call(operation: str) -> Json:
    return HANDLERS[operation](request.get_json())


@app.post("/timer")
def timer() -> Json:
    return HANDLERS[request.get_json()["name"]](request.get_json())


@app.post("/message")
def message() -> Json:
    return on_message(request.get_json())
