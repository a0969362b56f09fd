"""A stateful worker with slow turns, and an operation that it has no POST route for."""

import os
import time
from pathlib import Path

from flask import Flask, abort, request

app = Flask(__name__)


@app.get("/health")
def health():
    return {"operations": ["arm", "exit", "block", "pause", "find", "missing"]}


@app.post("/call/arm")
def arm():
    return {"state": "armed", "timer": request.json["body"]["at"] - time.time()}


@app.post("/call/block")
def block():
    time.sleep(9)
    return {}


@app.post("/call/pause")
def pause():
    time.sleep(1)
    return {}


@app.post("/call/find")
def find():
    abort(404)


@app.get("/call/missing")
def missing():
    return {}


@app.post("/timer")
def timer():
    time.sleep(0.1)
    return {"clear": ["state"]}


if not (Path(os.environ["CONTROL"]) / "unrouted").exists():
    app.post("/message", endpoint="message")(find)


@app.post("/call/exit")
def exit_process():
    time.sleep(request.json["body"].get("seconds", 0))
    os._exit(1)
