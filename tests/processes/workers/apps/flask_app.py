"""A counter as a Flask user would write it, and operations that provoke Flask's own responses."""

import gzip
import time
import uuid

from flask import Flask, redirect, request

app = Flask(__name__)
INSTANCE = uuid.uuid4().hex
OPERATIONS = ["add", "echo", "reserve", "zipped", "crash", "moved", "get-only", "unrouted"]
partitions = {}


@app.after_request
def name_the_instance(response):
    if request.url_rule:
        response.headers["Ring-Instance"] = INSTANCE
    return response


@app.before_request
def reject_unknown_partitions():
    if "Ring-Partition" in request.headers and request.path != "/restore" and partition() not in partitions:
        return "unknown partition", 503


def partition():
    return int(request.headers["Ring-Partition"])


@app.get("/health")
def health():
    return {"operations": OPERATIONS, "hooks": ["own", "snapshot", "restore"]}


@app.post("/own")
def own():
    partitions.update({grant["partition"]: {} for grant in request.json["grants"] if grant["fresh"]})
    return {}


@app.post("/snapshot")
def snapshot():
    return partitions[partition()]


@app.post("/restore")
def restore():
    partitions[partition()] = request.json
    return {}


@app.post("/call/add")
def add():
    time.sleep(request.json.get("seconds", 0))
    counts, key = partitions[partition()], request.json["key"]
    counts[key] = counts.get(key, 0) + request.json["by"]
    return {"count": counts[key]}


@app.post("/call/echo")
def echo():
    return request.get_data(), {"Content-Type": request.content_type}


@app.post("/call/reserve")
def reserve():
    return {"seat": 7}, request.json["status"], {"ETag": '"v1"', "X-Private": "secret"}


@app.post("/call/zipped")
def zipped():
    body = gzip.compress(request.headers["Accept-Encoding"].encode(), compresslevel=0)
    return body, {"Content-Type": "text/plain", "Content-Encoding": "gzip"}


@app.post("/call/crash")
def crash():
    raise RuntimeError("a bug")


@app.post("/call/moved")
def moved():
    return redirect("/elsewhere")


@app.get("/call/get-only")
def get_only():
    return {}
