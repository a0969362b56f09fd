"""Counters that survive crashes, with the standard library only. `add` with {"key","by"} returns {"count"}, and
`reset` deletes the counter.

With --consume, a message with {"by"} is added to its key in the same way.

nats-ring dev --state -- python3 stateful.py
"""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_GET(self) -> None:
        self.respond(200, {"operations": ["add", "reset"]})

    def do_POST(self) -> None:
        turn = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        state, body = turn["state"], turn.get("body")

        if self.path == "/call/reset":
            self.respond(200, {"clear": ["state"]})
            return

        if not isinstance(body, dict) or type(body.get("by")) is not int:
            self.respond(400, "by must be an integer")
            return

        # An unreadable state is the worker's failure. With a 4xx status, retries would fail even after a repair.
        if state is not None and type(state) is not int:
            self.respond(500, "the state is not an integer")
            return

        count = (state or 0) + body["by"]
        self.respond(200, {"state": count, "reply": {"count": count}})

    def respond(self, status: int, result: object) -> None:
        response = json.dumps(result, separators=(",", ":")).encode()

        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "9000"))), Handler).serve_forever()
