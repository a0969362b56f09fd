"""Only consumes. Each order charges an account at once, and again from a timer if the file CONTROL/open exists."""

import os
from pathlib import Path

from flask import Flask, request

app = Flask(__name__)


def charge():
    return [{"subject": "orders.account", "body": {"turn": request.json["id"]}}]


@app.get("/health")
def health():
    return {}


@app.post("/message")
def message():
    if request.json["key"] == "account":
        return {"state": (request.json["state"] or 0) + request.json["body"].get("by", 1)}

    return {"timer": 0, "publish": charge()}


@app.post("/timer")
def timer():
    return {"publish": charge()} if Path(os.environ["CONTROL"], "open").exists() else ("closed", 500)
