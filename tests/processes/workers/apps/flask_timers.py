"""A stateful worker with slow timers, and an operation that it has no route for."""

import time

from flask import Flask, request

app = Flask(__name__)


@app.get("/health")
def health():
    return {"operations": ["arm", "missing"]}


@app.post("/call/arm")
def arm():
    return {"state": "armed", "timer": request.json["body"]["at"] - time.time()}


@app.post("/timer")
def timer():
    time.sleep(0.1)
    return {"state": None}
