"""A consumer for `gunicorn --preload`, whose process dies of a poisonous message, or of any call."""

import os
import time
import uuid

from flask import Flask, request

app = Flask(__name__)
INSTANCE = uuid.uuid4().hex


@app.after_request
def name_the_instance(response):
    response.headers["Ring-Instance"] = INSTANCE
    return response


@app.get("/health")
def health():
    return {"hooks": ["message"], "operations": ["exit"]}


@app.post("/call/exit")
def exit_process():
    os._exit(1)


@app.post("/message")
def message():
    if request.data == b"poison":
        time.sleep(0.3)
        os._exit(1)

    print("began a healthy message", flush=True)
    time.sleep(1.5)
    print("handled a healthy message", flush=True)
    return {}
