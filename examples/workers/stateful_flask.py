"""Counters that survive crashes, with Flask. `add` with {"key","by"} returns {"count"}, and `reset` deletes one.

nats-ring dev --state -- sh -c 'exec gunicorn --bind 127.0.0.1:$PORT stateful_flask:app'
"""

from flask import Flask, request

app = Flask(__name__)


@app.get("/health")
def health() -> dict[str, object]:
    return {"operations": ["add", "reset"], "nulls": "ignore"}


@app.post("/call/add")
def add() -> dict[str, object]:
    count = (request.json["state"] or 0) + request.json["body"]["by"]
    return {"state": count, "reply": {"count": count}}


@app.post("/call/reset")
def reset() -> dict[str, object]:
    return {"clear": ["state"]}
