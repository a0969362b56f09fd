"""Rings that consume a stream, and stop with finished, dead-lettered, blocked and unread messages."""

from recorded_worker import Reply, Request, Worker
from recording import Recording, wait_for


def respond(request: Request) -> Reply:
    return Reply(status=500 if request.body in ("dead letter", "blocked", "skipped") else 200)


def consume(recording: Recording, flags: str, can_skip: bool) -> None:
    worker = Worker(recording, {"operations": [], "hooks": ["message"]}, respond)
    sidecar = f"sidecar {worker.flags} --partitions 2 --consume ORDERS --max-attempts 2 {flags}"

    def publish(key: str, body: str) -> int:
        return int(recording.nats_request(f"orders.{key}", body, {"Origin": "recorder"})["seq"])

    def wait_for_attempts(sequence: int, count: int = 1) -> None:
        def attempts() -> int:
            return sum(request.headers["Ring-Sequence"] == str(sequence) for request in worker.requests)

        wait_for(f"message {sequence} has had {count} attempts", lambda: attempts() >= count)

    recording.add_stream("LETTERS")
    node = recording.start_node("node-1", f"{sidecar} --dead-letter letters.orders")
    publish("ann", "finished")
    publish("ann", "dead letter")
    wait_for_attempts(publish("ann", "finished"))
    node.stop()

    # Without a subject for dead letters, a failing message blocks its key.
    node = recording.start_node("node-1", sidecar)
    wait_for_attempts(publish("bob", "blocked"), 2)
    publish("bob", "behind the blocked one")

    # With several keys, some share the blocked key's partition.
    for key in ["ann", "cy", "dee", "eve", "fay"]:
        wait_for_attempts(publish(key, "finished"))

    if can_skip:
        skipped = publish("cy", "skipped")
        wait_for_attempts(skipped, 2)
        recording.run(f"stream skip {skipped}")
        wait_for_attempts(publish("cy", "finished"))

    node.stop()
    publish("ann", "unread")
    publish("bob", "unread")


def prepared(recording: Recording) -> None:
    recording.add_stream("ORDERS")
    recording.run("prepare-stream ORDERS --partitions 2")
    consume(recording, "", can_skip=False)


def relay(recording: Recording) -> None:
    recording.add_stream("ORDERS")
    consume(recording, "--message-key token:2", can_skip=recording.release >= (0, 5))
