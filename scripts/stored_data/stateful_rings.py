"""Rings of stateful workers, which crash with every kind of work pending."""

import json
import shutil
import subprocess
import threading
import uuid
from typing import Any

from recorded_worker import Reply, Request, Worker
from recording import ROOT, Process, Recording, wait_for

DAY_SECONDS = 24 * 3600


def respond(request: Request) -> Reply:
    """Fails all timers, sends and results, so that they stay pending."""
    turn = request.body

    match request.path:
        case "/call/respond":
            return Reply(turn["body"]["response"])
        case "/message":
            return Reply({"state": [*(turn["state"] or []), turn["body"]]})
        case "/job/finish":
            return Reply({"result": f"result of {turn['body']}"})
        case "/job/postpone":
            return Reply(status=429, headers={"Retry-After": str(DAY_SECONDS)})
        case "/job/hang":
            threading.Event().wait()

    return Reply(status=500)


def start_worker(recording: Recording) -> Worker:
    health: dict[str, Any] = {"operations": ["respond", "receive"]}
    if recording.release >= (0, 7):
        health["jobs"] = {"finish": 4, "postpone": 4, "hang": 4}

    return Worker(recording, health, respond)


def commit(node: Process, key: str, response: dict[str, Any], request_id: str) -> str:
    """Runs a turn to which the worker gives this response, and returns the body of the call."""
    body = json.dumps({"key": key, "response": response})
    headers = {"Content-Type": "application/json", "Idempotency-Key": request_id}
    wait_for(f"{key} commits", lambda: node.request("POST", "/v1/call/respond", body.encode(), headers))

    return body


def responses(recording: Recording, label: str) -> dict[str, dict[str, Any]]:
    """What the turn of each key commits besides its state and its reply."""
    message = {"subject": f"seen.{label}", "body": {"label": label}, "headers": {"Label": label}}
    by_key: dict[str, dict[str, Any]] = {
        "timer": {"timer": DAY_SECONDS},
        "overdue": {"timer": 0},
        "publisher": {"publish": [message]},
    }

    if recording.release >= (0, 6):
        sends = [{"key": f"{label}-target", "operation": "receive", "body": number} for number in (1, 2)]
        by_key["sender"] = {"send": sends}
        by_key["named"] = {"timers": {"remind": 2 * DAY_SECONDS, "overdue": 0}}

    if recording.release >= (0, 7):
        for operation in ("finish", "postpone", "hang"):
            by_key[operation] = {"jobs": {"work": {"operation": operation, "body": label}}}

    return {f"{label}-{name}": response for name, response in by_key.items()}


def crashed(recording: Recording) -> None:
    """The only node crashes twice, so the job that hangs since the first round has a crash note."""
    worker = start_worker(recording)
    recording.add_stream("ORDERS")

    def has_seen(path: str, key: str, count: int = 1) -> bool:
        return sum(request.path == path and request.body["key"] == key for request in worker.requests) >= count

    def wait_for_pending_work(node: Process, label: str) -> None:
        wait_for("the timer has failed", lambda: has_seen("/timer", f"{label}-overdue"))

        if recording.release >= (0, 6):
            wait_for("the named timer has failed", lambda: has_seen("/timer", f"{label}-named"))
            wait_for("the send has failed", lambda: has_seen("/call/receive", f"{label}-target"))

        if recording.release >= (0, 7):
            wait_for("the result has failed", lambda: has_seen("/result", f"{label}-finish"))
            wait_for("the job has failed", lambda: node.get(f"/v1/state/{label}-postpone")["jobs"][0]["attempts"])
            wait_for("the job runs", lambda: has_seen("/job/hang", f"{label}-hang"))

    def write(node: Process, label: str) -> list[str]:
        if label == "snapshot":
            commit(node, "deleted", {"state": "to be deleted"}, "create")
        else:
            deletion: dict[str, Any] = {"clear": ["state"]} if recording.release >= (0, 9) else {"state": None}
            commit(node, "deleted", deletion, "delete")

        for key, effects in responses(recording, label).items():
            response = {"state": {"of": key}, "reply": f"reply of {key}", **effects}
            recording.facts.setdefault("calls", {})[key] = commit(node, key, response, key)
            recording.facts.setdefault("responses", {})[key] = response

        recording.nats_request("orders.consumer", f"message in the {label}")
        wait_for("the message has run", lambda: f"message in the {label}" in node.get("/v1/state/consumer")["state"])
        wait_for_pending_work(node, label)

        return [f"message in the {label}", *(f"reply of {key}" for key in responses(recording, label))]

    stream = "--consume ORDERS --message-key token:2 --publish seen.*"
    sidecar = f"sidecar --state {worker.flags} --partitions 2 --dedup-window 7d {stream}"
    node = recording.write_snapshots_and_log(sidecar, write)

    if recording.release >= (0, 7):
        wait_for("the first job runs again", lambda: has_seen("/job/hang", "snapshot-hang", 2))

    recording.run("export export.jsonl")
    node.kill()
    recording.nats_request("orders.consumer", "unread")

    # The first turn or attempt of each piece of pending work.
    ids: dict[str, str] = recording.facts.setdefault("ids", {})
    for request in worker.requests:
        if request.path not in ("/call/respond", "/message", "/job/finish"):
            ids.setdefault(f"{request.path} {request.body['key']}", request.body["id"])


def reboot_environment(recording: Recording) -> dict[str, str]:
    """Shows a node another boot ID."""
    library = recording.scratch / "reboot.so"
    source = ROOT / "tests/processes/workers/stateful/reboot.c"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", library, source], check=True)

    boot_id = recording.scratch / "boot_id"
    boot_id.write_text(str(uuid.uuid4()))

    return {"LD_PRELOAD": str(library), "REBOOT_ID_FILE": str(boot_id), "REBOOT_SECONDS_AHEAD": "0"}


def fallback(recording: Recording) -> None:
    """The owner loses its disk during a full sync to the eligible node-2, whose `.prev` file has the only replica."""
    worker = start_worker(recording)
    sidecar = f"sidecar --state {worker.flags} --partitions 1 --consistency quorum --copy-rate 100KB"

    owner = recording.start_node("node-1", f"{sidecar} --data-dir node-1")
    follower = recording.start_node("node-2", f"{sidecar} --data-dir node-2")
    owner.wait_in_sync(2)

    # Large enough that a full sync takes many seconds.
    recording.facts["state_bytes"] = {key: 500_000 for key in ("a", "b", "c")}
    for key, size in recording.facts["state_bytes"].items():
        commit(owner, key, {"state": key * size}, key)

    follower.kill()
    owner.wait_in_sync(1)

    # A node that has rebooted gets a full sync.
    follower = recording.spawn_node("node-2", f"{sidecar} --data-dir node-2", reboot_environment(recording))

    def has_begun_to_sync() -> bool:
        return any(learner["copied_bytes"] for learner in owner.get("/ring")["partitions"][0]["learners"])

    wait_for("the fallback is saved", lambda: any(recording.folder.glob("node-2/*.prev")))
    wait_for("the full sync has begun", has_begun_to_sync)

    owner.kill()
    follower.kill()
    shutil.rmtree(recording.folder / "node-1")
