"""A stateful worker that queues webhooks in its state, and delivers them in order, each with a job.

The first two deliveries fail, and their errors stay in the state. While the folder CONTROL has the file `backoff`, the
retry timer only sets itself again.
"""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

BACKOFF = Path(os.environ["CONTROL"]) / "backoff"
RETRY_SECONDS = 0.05
FAILURES = 2


def queue(turn):
    state = turn["state"] or {"queue": [], "errors": [], "delivered": 0}
    state["queue"].append(turn["body"]["text"])

    return {"state": state, "timer": RETRY_SECONDS} if len(state["queue"]) == 1 else {"state": state}


def retry(turn):
    if BACKOFF.exists():
        return {"timer": RETRY_SECONDS}

    body = {"text": turn["state"]["queue"][0], "fails": len(turn["state"]["errors"]) < FAILURES}
    return {"jobs": {"delivery": {"operation": "deliver", "body": body, "attempts": 1}}}


def record(turn):
    state = turn["state"]

    if turn.get("error"):
        state["errors"].append(turn["error"])
    else:
        state["queue"].pop(0)
        state["delivered"] += 1

    return {"state": state, "timer": RETRY_SECONDS} if state["queue"] else {"state": state}


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self):
        self.respond(200, {"operations": ["queue"], "jobs": {"deliver": 1}})

    def do_POST(self):
        request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))

        if self.path == "/job/deliver":
            self.respond(502 if request["body"]["fails"] else 200, {"result": None})
        else:
            self.respond(200, {"/call/queue": queue, "/timer": retry, "/result": record}[self.path](request))

    def respond(self, status, body):
        content = json.dumps(body).encode()

        self.send_response_only(status)
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
