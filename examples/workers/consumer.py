"""Adds the "amount" of each stream message to its key's total in SQLite, exactly once. `total` returns that total.

nats-ring sidecar --worker http://127.0.0.1:9000 --platform billing --node w1 --consume ORDERS -- python3 consumer.py
"""

import json
import operator
import os
import sqlite3
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import unquote

INSTANCE = uuid.uuid4().hex  # tells the sidecar when this process has restarted
SCHEMA = """
    CREATE TABLE IF NOT EXISTS owners (part INTEGER PRIMARY KEY, epoch INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS totals (key TEXT PRIMARY KEY, total INTEGER NOT NULL, sequence INTEGER NOT NULL)"""
# Changes no row if a later owner has written.
FENCE = """
    INSERT INTO owners VALUES (?, ?)
    ON CONFLICT DO UPDATE SET epoch = excluded.epoch WHERE epoch <= excluded.epoch"""
# Changes no row if the message was already applied.
ADD = """
    INSERT INTO totals VALUES (?, ?, ?)
    ON CONFLICT DO UPDATE SET total = total + excluded.total, sequence = excluded.sequence
    WHERE sequence < excluded.sequence"""

database = sqlite3.connect(os.environ.get("DATABASE", "totals.db"), check_same_thread=False)
database.executescript(SCHEMA)
lock = threading.Lock()


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_GET(self) -> None:
        self.respond(200, {"operations": ["total"], "hooks": ["message"]})

    def do_POST(self) -> None:
        key, body = unquote(self.headers["Ring-Key"]), self.rfile.read(int(self.headers["Content-Length"]))
        try:
            with lock, database:  # one transaction, committed before the response
                status, result = self.apply(key, body) if self.path == "/message" else self.total(key)
        except sqlite3.OperationalError as error:
            status, result = 503, str(error)  # not the message's fault, so it is never dead-lettered
        except (ValueError, KeyError, TypeError, OverflowError):
            status, result = 400, "expected JSON with an integer amount"
        self.respond(status, result)

    def apply(self, key: str, body: bytes) -> tuple[int, object]:
        partition, epoch, sequence = (int(self.headers[f"Ring-{name}"]) for name in ("Partition", "Epoch", "Sequence"))
        if database.execute(FENCE, (partition, epoch)).rowcount == 0:
            return 503, "the partition has a later owner"
        database.execute(ADD, (key, operator.index(json.loads(body)["amount"]), sequence))
        return 200, {}

    def total(self, key: str) -> tuple[int, object]:
        row = database.execute("SELECT total FROM totals WHERE key = ?", (key,)).fetchone()
        return 200, {"total": row[0] if row else 0}

    def respond(self, status: int, result: object) -> None:
        response = json.dumps(result, separators=(",", ":")).encode()
        self.send_response_only(status)
        self.send_header("Ring-Instance", INSTANCE)
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "9000"))), Handler).serve_forever()
