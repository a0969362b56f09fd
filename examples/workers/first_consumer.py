"""Prints each stream message, with Flask. docs/guides/first-consumer.md shows how to run it."""

import uuid
from urllib.parse import unquote

from flask import Flask, Response, request

app = Flask(__name__)
INSTANCE = uuid.uuid4().hex


@app.after_request
def identify(response: Response) -> Response:
    response.headers["Ring-Instance"] = INSTANCE  # tells the sidecar when this process has restarted
    return response


@app.get("/health")
def health() -> dict[str, object]:
    return {"hooks": ["message"]}


@app.post("/message")
def message() -> str:
    customer = unquote(request.headers["Ring-Key"])
    print(customer, "paid", request.get_json(force=True)["amount"], flush=True)
    return ""
