"""Counters that move with their partitions. `add` with {"key","by"} returns {"count"}.

nats-ring sidecar --worker http://127.0.0.1:9000 --platform counters --node w1 -- python3 counter.py
"""

import json
import os
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

INSTANCE = uuid.uuid4().hex  # tells the sidecar when this process has restarted
partitions: dict[int, dict[str, int]] = {}
lock = threading.Lock()


def handle(path: str, partition: int, key: str, body: Any) -> tuple[int, object]:
    if path == "/health":
        return 200, {"operations": ["add"], "hooks": ["own", "snapshot", "restore", "discard"]}
    if path == "/own":
        partitions.update({grant["partition"]: {} for grant in body["grants"] if grant["fresh"]})
    elif path == "/restore":
        partitions[partition] = body
    elif path == "/discard":
        partitions.pop(body["partition"], None)
    elif partition not in partitions:
        return 503, "this worker does not own the partition"
    elif path == "/snapshot":
        return 200, dict(partitions[partition])
    elif not isinstance(body, dict) or type(body.get("by", 1)) is not int:
        return 400, "by must be an integer"
    else:
        partitions[partition][key] = partitions[partition].get(key, 0) + body.get("by", 1)
        return 200, {"count": partitions[partition][key]}
    return 200, {}


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_POST(self) -> None:
        partition, key = int(self.headers["Ring-Partition"] or -1), self.headers["Ring-Key"]
        try:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"] or 0)) or "{}")
            with lock:
                status, result = handle(self.path, partition, key, body)
        except ValueError as error:
            status, result = 400, str(error)
        response = json.dumps(result, separators=(",", ":")).encode()
        self.send_response_only(status)
        self.send_header("Ring-Instance", INSTANCE)
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)

    do_GET = do_POST


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "9000"))), Handler).serve_forever()
