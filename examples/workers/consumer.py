"""Adds the "amount" of each stream message to its key's total in SQLite, exactly once. `total` returns that total.
Each batch of messages is one transaction.

nats-ring sidecar --worker http://127.0.0.1:9000 --platform billing --node w1 --consume ORDERS -- python3 consumer.py
"""

import json
import operator
import os
import sqlite3
import threading
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import unquote

INSTANCE = uuid.uuid4().hex  # tells the sidecar when this process has restarted
SCHEMA = """
    CREATE TABLE IF NOT EXISTS owners (part INTEGER PRIMARY KEY, epoch INTEGER NOT NULL);
    CREATE TABLE IF NOT EXISTS applied (stored_at TEXT, sequence INTEGER, PRIMARY KEY (stored_at, sequence));
    CREATE TABLE IF NOT EXISTS totals (key TEXT PRIMARY KEY, total INTEGER NOT NULL)"""
# Changes no row if a later owner has written.
FENCE = """
    INSERT INTO owners VALUES (?, ?)
    ON CONFLICT DO UPDATE SET epoch = excluded.epoch WHERE epoch <= excluded.epoch"""
# Changes no row for a repeat. Delete old rows once neither the stream nor a backup of it has their messages.
RECORD = "INSERT OR IGNORE INTO applied VALUES (?, ?)"
ADD = "INSERT INTO totals VALUES (?, ?) ON CONFLICT DO UPDATE SET total = total + excluded.total"

database = sqlite3.connect(os.environ.get("DATABASE", "totals.db"), check_same_thread=False)
database.executescript(SCHEMA)
lock = threading.Lock()


class FencedError(Exception):
    """Rolls the transaction back."""


def apply(messages: list[dict[str, Any]]) -> None:
    for owner in sorted({(message["partition"], message["epoch"]) for message in messages}):
        if database.execute(FENCE, owner).rowcount == 0:
            raise FencedError("the partition has a later owner")

    for message in messages:
        if database.execute(RECORD, (message["timestamp"], message["sequence"])).rowcount == 1:
            database.execute(ADD, (message["key"], operator.index(message["body"]["amount"])))


def total(key: str) -> dict[str, int]:
    row = database.execute("SELECT total FROM totals WHERE key = ?", (key,)).fetchone()
    return {"total": row[0] if row else 0}


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_GET(self) -> None:
        self.respond(200, {"operations": ["total"], "hooks": ["message"], "batch": 500})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        result: object = None

        try:
            with lock, database:  # one transaction, committed before the response
                if self.path == "/call/total":
                    result = total(unquote(self.headers["Ring-Key"]))
                else:
                    apply(json.loads(body))
        except (sqlite3.OperationalError, FencedError) as error:
            self.respond(503, str(error))  # no message is at fault, so none is dead-lettered
        except (ValueError, KeyError, TypeError, OverflowError):
            self.respond(400, "expected JSON with an integer amount")  # the sidecar finds the message
        else:
            self.respond(200, result)

    def respond(self, status: int, result: object) -> None:
        response = json.dumps(result, separators=(",", ":")).encode()
        self.send_response_only(status)
        self.send_header("Ring-Instance", INSTANCE)
        self.send_header("Content-Length", str(len(response)))
        self.end_headers()
        self.wfile.write(response)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "9000"))), Handler).serve_forever()
