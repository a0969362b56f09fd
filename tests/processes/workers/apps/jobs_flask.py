"""Jobs on Flask, for `stateful/job_frameworks.rs`."""

import json
import os
import time
from pathlib import Path

from flask import Flask, request

app = Flask(__name__)
HEALTH = {"operations": ["run"], "reads": ["view"], "jobs": {"sleep": 4, "stream": 4}, "nulls": "ignore"}

app.add_url_rule("/health", "health", lambda: HEALTH)
app.add_url_rule("/call/run", "run", lambda: request.json["body"], methods=["POST"])
app.add_url_rule("/result", "result", lambda: {"state": request.json}, methods=["POST"])


@app.post("/call/view")
def view():
    return {"reply": request.json.get("jobs", {}).get("job", {}).get("progress")}


@app.post("/job/sleep")
def sleep():
    time.sleep(request.json["body"]["seconds"])
    return {"result": request.json["attempt"]}


@app.post("/job/stream")
def stream():
    return lines(request.json)


def lines(job):
    try:
        for step in range(1, job["body"]["steps"] + 1):
            yield json.dumps({"progress": step}) + "\n"
            time.sleep(0.1)
    finally:
        (Path(os.environ["CONTROL"]) / job["key"]).touch()

    if job["attempt"] <= job["body"]["failures"]:
        raise RuntimeError("on purpose")

    yield json.dumps({"result": job["attempt"]}) + "\n"
