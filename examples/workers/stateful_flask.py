"""Counters that survive crashes, with Flask. `add` with {"key","by"} returns {"count"}, and `reset` deletes one.

nats-ring dev --state -- sh -c 'exec gunicorn --bind 127.0.0.1:$PORT stateful_flask:app'
"""

from flask import Flask, abort, request

app = Flask(__name__)


@app.get("/health")
def health() -> dict[str, object]:
    return {"operations": ["add", "reset"]}


@app.post("/call/add")
def add() -> dict[str, object]:
    state, body = request.json["state"], request.json.get("body")
    if not isinstance(body, dict) or type(body.get("by")) is not int:
        abort(400, "by must be an integer")

    # An unreadable state is the worker's failure. With a 4xx status, retries would fail even after a repair.
    if state is not None and type(state) is not int:
        abort(500, "the state is not an integer")

    count = (state or 0) + body["by"]
    return {"state": count, "reply": {"count": count}}


@app.post("/call/reset")
def reset() -> dict[str, object]:
    return {"clear": ["state"]}
