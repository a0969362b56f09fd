"""A stateful worker whose keys are counters. Unlike the example in the image, it also has a send, a job and a read."""

import json
import os
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HEALTH = {
    "operations": ["add", "forward", "start"],
    "internal": ["receive"],
    "reads": ["count"],
    "jobs": {"work": 100},
    "nulls": "ignore",
}
# Long enough that every disruption interrupts some jobs.
JOB_SECONDS = 1


def take_turn(path: str, turn: dict) -> dict:
    if path == "/job/work":
        time.sleep(JOB_SECONDS)
        return {"result": "done"}

    count = turn["state"] or 0
    if path == "/call/start":
        return {"jobs": {turn["id"]: {"operation": "work"}}, "reply": count}

    # A job that has failed leaves its counter too low.
    if path == "/result" and turn.get("result") != "done":
        return {}

    if path == "/call/count":
        return {"reply": count}

    result = {"state": count + 1, "reply": count + 1}
    if path == "/call/forward":
        result["send"] = [{"key": turn["body"]["to"], "operation": "receive", "body": {}}]

    return result


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self.respond(HEALTH)

    def do_POST(self) -> None:
        turn = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.respond(take_turn(self.path, turn))

    def respond(self, result: dict) -> None:
        body = json.dumps(result).encode()

        self.send_response_only(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
