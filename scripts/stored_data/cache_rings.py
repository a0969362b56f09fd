"""Rings of cache nodes: their buckets, journals, data directories, exports and database tables."""

import base64
import json
import sqlite3
import time
from contextlib import closing
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote

from recording import RING, Process, Recording, wait_for

DAY_SECONDS = 24 * 3600
# The tests run an hour after the recording, by their nodes' clocks.
EXPIRED_SECONDS = 1800
# None of these is a default.
RING_FLAGS = "--partitions 2 --replicas 4 --on-loss wait"
STORE = """\
[store]
url = "sqlite:notes.db"
prefix = "note:"
table = "note"
key = "id"
value = "body"
mode = "write-behind"
"""


@dataclass
class Entry:
    key: str
    value: bytes
    content_type: str = "application/json"
    tags: list[str] = field(default_factory=list)
    ttl: int | None = None


def put(recording: Recording, node: Process, entry: Entry) -> None:
    """Stores the entry, and lists it in the facts unless it will have expired."""
    tags = entry.tags if recording.release >= (0, 2) else []
    headers = {"Content-Type": entry.content_type}

    if tags:
        headers["Cache-Tag"] = ", ".join(tags)
    if entry.ttl:
        headers["Cache-Control"] = f"max-age={entry.ttl}"

    response = node.request("PUT", f"/v1/keys/{quote(entry.key)}", entry.value, headers)
    if entry.ttl == EXPIRED_SECONDS:
        return

    recording.facts.setdefault("entries", {})[entry.key] = {
        "value_base64": base64.b64encode(entry.value).decode(),
        "content_type": entry.content_type,
        "tags": tags,
        "expires_at": entry.ttl and int(time.time()) + entry.ttl,
        "version": response.headers["ETag"].strip('"'),
    }


def write_entries(recording: Recording, node: Process, label: str) -> list[str]:
    """Stores each kind of entry. The second round also replaces one entry of the first, and deletes another."""
    if label == "log":
        node.request("DELETE", "/v1/keys/snapshot/deleted-later")
        del recording.facts["entries"]["snapshot/deleted-later"]
        put(recording, node, Entry("snapshot/replaced-later", b'"new"', tags=["new"]))

    entries = [
        Entry(f"{label}/json", json.dumps({"label": label, "list": [1, 2.5, None]}).encode()),
        Entry(f"{label}/größe {{1}}", "<p>groß</p>".encode(), "text/html; charset=utf-8", ["pages", label]),
        Entry(f"{label}/bytes", bytes(range(0, 256, 15)), "application/octet-stream"),
        Entry(f"{label}/expiring", b"42", tags=["numbers"], ttl=DAY_SECONDS),
        Entry(f"{label}/expired", b"43", ttl=EXPIRED_SECONDS),
        Entry(f"{label}/replaced-later", b'"old"', tags=["old"], ttl=DAY_SECONDS),
        Entry(f"{label}/deleted-later", b"true"),
    ]

    for entry in entries:
        put(recording, node, entry)

    return [entry.key for entry in entries]


def stopped(recording: Recording) -> None:
    """node-3 crashes and is evicted. Then node-2 drains, and node-1 drains into its data directory."""
    has_journal = recording.release >= (0, 2)
    flags = RING_FLAGS + (" --journal 1d" if has_journal else "")

    first = recording.start_node("node-1", f"{flags} --zone a {recording.data_dir_flags('node-1')}")
    second = recording.start_node("node-2", f"{flags} --zone b --weight 2")
    third = recording.start_node("node-3", f"{flags} --zone c --weight 3")
    first.wait_in_sync(3)

    third.kill()
    first.wait_in_sync(2)

    write_entries(recording, first, "snapshot")
    recording.run("cordon node-2")
    second.stop()
    first.wait_in_sync(1)
    first.stop()

    if has_journal:
        # The server's clock is real in the tests, so the entries must never expire.
        config = recording.nats_request(f"$JS.API.STREAM.INFO.journal-{RING}", None)["config"]
        recording.nats_request(f"$JS.API.STREAM.UPDATE.journal-{RING}", config | {"max_age": 0})


def crashed(recording: Recording) -> None:
    """node-1, which has a write-ahead log, and node-2 crash together, so their leases still look live."""
    if recording.release >= (0, 2):
        flags = RING_FLAGS
        first = recording.write_snapshots_and_log(flags, lambda node, label: write_entries(recording, node, label))
        replicas = 2
    else:
        # Nothing survives without a log. With one replica, the partitions start empty without a wait.
        flags = "--partitions 2 --replicas 1"
        first = recording.start_node("node-1", flags)
        recording.facts["entries"] = {}
        replicas = 1

    if recording.release >= (0, 4):
        recording.run("export export.jsonl")

    second = recording.start_node("node-2", flags)
    wait_for("node-2 owns a partition", lambda: "node-2" in [row["owner"] for row in first.get("/ring")["partitions"]])
    first.wait_in_sync(replicas)

    first.kill()
    second.kill()


def database(recording: Recording) -> None:
    """A node crashes with some writes in the table, one rejected, and others pending in its snapshots and log."""
    (recording.folder / "store.toml").write_text(STORE)

    with closing(sqlite3.connect(recording.folder / "notes.db", autocommit=True, timeout=60)) as connection:
        connection.execute("create table note (id integer primary key, body text check (body <> 'forbidden'))")

        def query(sql: str) -> list[Any]:
            return connection.execute(sql).fetchall()

        def put_note(node: Process, number: int, text: str) -> str:
            node.request("PUT", f"/v1/keys/note:{number}", text.encode(), {"Content-Type": "text/plain"})
            return text

        def write(node: Process, label: str) -> list[str]:
            if label == "log":
                node.request("DELETE", "/v1/keys/note:2")
                return [put_note(node, 5, "pending in the log"), put_note(node, 6, "replaced in the log")]

            put_note(node, 1, "written")
            put_note(node, 2, "deleted in the log")
            put_note(node, 3, "forbidden")
            wait_for("two rows are written", lambda: len(query("select * from note")) == 2)
            wait_for("one row is rejected", lambda: query("select * from nats_ring_refused"))

            # All later writes stay pending, because this lock outlasts the node.
            connection.execute("begin immediate")
            return [put_note(node, 4, "pending in a snapshot"), put_note(node, 6, "to be replaced")]

        recording.write_snapshots_and_log(f"{RING_FLAGS} --config store.toml", write).kill()
        connection.execute("rollback")

        # This shows whether a later node repeats a write that the table already has.
        connection.execute("update note set body = 'changed by another program' where id = 1")
