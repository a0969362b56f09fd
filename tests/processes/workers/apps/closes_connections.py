"""A worker that closes a kept-alive connection when a batch of several messages arrives on it.

To the sidecar, that looks like a keep-alive timeout that ends just then. With the argument `stateful`, it is a worker
for --state.
"""

import json
import os
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

HOOKS = [] if sys.argv[1:] == ["stateful"] else ["message"]


def log(line):
    """One write, so that the lines of threads do not mix."""
    os.write(sys.stdout.fileno(), f"{line}\n".encode())


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    is_kept_alive = False

    def do_GET(self):
        self.respond({"hooks": HOOKS, "batch": 500})

    def do_POST(self):
        items = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        sequences = [item["sequence"] for item in items]

        if self.is_kept_alive and len(items) > 1:
            log(f"closed the connection of {sequences}")
            self.close_connection = True
            return

        log(f"handled {sequences}")
        self.respond([{"key": item["key"], "state": item["body"]} for item in items])

    def respond(self, value):
        content = json.dumps(value).encode()
        self.is_kept_alive = True

        self.send_response_only(200)
        self.send_header("Ring-Instance", str(os.getpid()))
        self.send_header("Content-Length", str(len(content)))
        self.end_headers()
        self.wfile.write(content)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
