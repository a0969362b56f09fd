"""A stateful worker whose calls say how it responds.

In the folder CONTROL, the files in HEALTH_FAULTS fail its health checks, and `operations` lists further operations.
`broken` makes it fail a `peek` without a body, and `zipped` makes it compress all responses. A turn with `record` in
its body appends its key and ID to the file `ids`.

The body of a job says how it responds, and `/result` keeps its turn as the state. The file `jobs` replaces that field
of the health response.

The variable BATCH makes it take batches, and RESULT_KEYS says which keys their results have.

The file `messages_per_turn` sets that field of the health response. The worker then runs each message of a list like a
turn, and appends a line about the list to the file `lists`. It sees no message in the form that it does not expect.
When the setting changes, the worker closes its connections, as a server does that reloads its code. LIST_LIMIT makes
longer lists fail, and HEALTH_DELAY delays the health response by that many seconds.
"""

import gzip
import json
import os
import signal
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

CONTROL = Path(os.environ["CONTROL"])
ONE_THREAD = threading.Lock()
HEALTH_FAULTS = {"down": 503, "health fails": 500, "no backend": 404}


def with_keys(turns, results, mode):
    """The results of an invalid batch have the state -1, which shows if one of them commits."""
    keyed = [{"key": turn["key"], **json.loads(result)} for turn, result in zip(turns, results, strict=True)]
    if len(keyed) == 1:
        return keyed

    print(f"a batch has {mode} keys", flush=True)
    *rest, last = [{**result, "state": -1} for result in keyed]

    return {
        "sorted": sorted(keyed, key=lambda result: result["key"], reverse=True),
        "null": [{**result, "key": None} for result in reversed(keyed)],
        "no": [json.loads(result) for result in reversed(results)],
        "missing": rest,
        "repeated": [*rest, rest[0]],
        "unknown": [*rest, {**last, "key": "stranger"}],
        "mixed": [*rest, {"state": -1}],
    }[mode]


def add_through_sidecar(key):
    """Returns the reply, or the status of a failure."""
    headers = {"Authorization": f"Bearer {os.environ.get('SIDECAR_TOKEN')}"}
    request = Request(f"{os.environ['SIDECAR_URL']}/v1/call/add?key={key}", b'{"by":1}', headers)

    try:
        return json.load(build_opener(ProxyHandler({})).open(request, timeout=30))
    except HTTPError as error:
        return error.code


def read_messages_per_turn():
    path = CONTROL / "messages_per_turn"
    return json.loads(path.read_text()) if path.exists() else None


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    unhealthy_until = 0.0
    has_run_job = False

    def setup(self):
        super().setup()
        self.messages_per_turn = read_messages_per_turn()

    def parse_request(self):
        if self.messages_per_turn != read_messages_per_turn():
            self.close_connection = True
            return False

        return super().parse_request()

    def do_GET(self):
        extra = (CONTROL / "operations").read_text().split() if (CONTROL / "operations").exists() else []
        offered = {"operations": ["add", "echo", "respond", "crash", *extra], "reads": ["peek"], "internal": ["hidden"]}
        offered["batch"] = json.loads(os.environ.get("BATCH", "null"))
        offered["jobs"] = json.loads((CONTROL / "jobs").read_text()) if (CONTROL / "jobs").exists() else {"work": 2}
        offered["messages_per_turn"] = self.messages_per_turn

        status = next((status for file, status in HEALTH_FAULTS.items() if (CONTROL / file).exists()), 200)
        if status != 200:
            print("failing a health check", flush=True)

        time.sleep(float(os.environ.get("HEALTH_DELAY", 0)))
        self.respond(500 if time.monotonic() < Handler.unhealthy_until else status, json.dumps(offered))

    def do_POST(self):
        text = self.rfile.read(int(self.headers["Content-Length"])).decode()
        if self.path.startswith("/job/"):
            return self.run_job(json.loads(text))

        response = self.run_batch(text) if self.path == "/messages" else self.run_turn(text)

        if response is None:
            self.close_connection = True
        else:
            self.respond(*response)

    def run_job(self, job):
        script = job["body"] or {}
        if script.get("closes reused connection") and self.has_run_job:
            print("closing a reused connection", flush=True)
            self.close_connection = True
            return None

        self.has_run_job = True
        with open(CONTROL / "ids", "a") as file:
            file.write(f"{job['key']} {job['id']}\n")

        if script.get("crash") == "node":
            os.kill(os.getppid(), signal.SIGKILL)
            os._exit(1)

        time.sleep(script.get("seconds", 0))

        if script.get("crash") == "always" or script.get("crash") and job["attempt"] == 1:
            runs = (CONTROL / "ids").read_text().count(job["id"])
            sleeps = script.get("sleeps", [0])
            time.sleep(sleeps[(runs - 1) % len(sleeps)])
            os._exit(1)

        while "wait for" in script and not (CONTROL / script["wait for"]).exists():
            time.sleep(0.02)

        if "adds to" in script:
            return self.respond(200, json.dumps({"result": add_through_sidecar(script["adds to"])}))

        if "chunks" not in script:
            return self.respond(200, json.dumps({"result": {**job, "trace": self.headers["traceparent"]}}))

        is_chunked = script.get("chunked", True)
        self.close_connection = True
        self.send_response_only(script.get("status", 200))
        framing = {"Transfer-Encoding": "chunked"} if is_chunked else {}

        for name, value in {**framing, "Connection": "close", **script.get("headers", {})}.items():
            self.send_header(name, str(value))

        self.end_headers()

        for chunk in script["chunks"]:
            content = chunk.replace("FILLER", "x" * script.get("filler", 0)).encode()
            self.wfile.write(b"%x\r\n%s\r\n" % (len(content), content) if is_chunked else content)

        time.sleep(script.get("sleep", 0))
        if is_chunked and not script.get("cut"):
            self.wfile.write(b"0\r\n\r\n")

    def run_batch(self, text):
        turns = json.loads(text)
        results = []

        for turn in turns:
            body = turn.get("body")
            if isinstance(body, dict) and "whole response" in body:
                return 200, body["whole response"]

            status, result = self.run_turn(json.dumps(turn))
            if status != 200:
                return status, result

            results.append(result)

        if "RESULT_KEYS" in os.environ:
            return 200, json.dumps(with_keys(turns, results, os.environ["RESULT_KEYS"]))

        keyed = [{"key": turn["key"], **json.loads(result)} for turn, result in zip(turns, results, strict=True)]
        return 200, json.dumps(keyed)

    def run_list(self, turn):
        if self.messages_per_turn is None:
            return 200, "{}"

        messages = turn.pop("messages")
        sequences = [message["sequence"] for message in messages]
        record = {**turn, "state": None, "sequences": sequences, "bytes": int(self.headers["Content-Length"])}

        with open(CONTROL / "lists", "a") as file:
            file.write(json.dumps(record) + "\n")

        if len(messages) > int(os.environ.get("LIST_LIMIT", len(messages))):
            return 500, "{}"

        if messages[-1].get("body") == "keep the turn":
            return 200, json.dumps({"state": {**turn, "messages": messages}})

        effects = {"publish": [], "send": []}

        for message in messages:
            response = self.run_event(json.dumps({**turn, **message}))
            if response is None or response[0] != 200:
                return response

            result = json.loads(response[1])
            turn["state"] = result.get("state", turn["state"])
            effects = {name: [*earlier, *result.get(name, [])] for name, earlier in effects.items()}

        return 200, json.dumps({"state": turn["state"], **effects})

    def run_turn(self, text):
        turn = json.loads(text)
        if "messages" in turn:
            return self.run_list(turn)

        return (200, "{}") if "sequence" in turn and self.messages_per_turn else self.run_event(text)

    def run_event(self, text):
        turn = json.loads(text)
        body = turn.get("body")
        options = body if isinstance(body, dict) else {}

        if "kills its node" in (body, turn["state"]) and self.path != "/call/respond":
            with open(CONTROL / "ids", "a") as file:
                file.write(f"killed by {turn['key']} {turn['id']}\n")

            os.kill(os.getppid(), signal.SIGKILL)
            os._exit(1)

        if options.get("record"):
            with open(CONTROL / "ids", "a") as file:
                file.write(f"{turn['key']} {turn['id']}\n")

        if options.get("disconnect"):
            return None
        elif "at first" in options and turn["attempt"] <= 2:
            fault = options["at first"]
            return fault["status"], fault.get("text", "{}"), fault.get("headers")
        elif body == "fall ill":
            Handler.unhealthy_until = time.monotonic() + 1
            return 500, "{}"
        elif "sends" in options:
            return 200, json.dumps({"send": [{"key": "b", "operation": "add", "body": {"by": 1}}] * body["sends"]})
        elif "result" in options:
            result = json.dumps(options["result"])
            return 200, result.replace("FILLER", "x" * body["filler"]) if "filler" in body else result
        elif self.path == "/timer" and turn["state"] == "poison":
            os._exit(1)
        elif self.path == "/timer" and turn["state"] == "expires":
            return 200, (CONTROL / "expiry").read_text()
        elif self.path == "/timer" and turn["state"] == "hanging timer":
            threading.Event().wait()
        elif self.path == "/call/hidden" or "name" in turn:
            return 200, json.dumps({"state": {**turn, "trace": self.headers["traceparent"]}})
        elif self.path == "/timer":
            return 200, json.dumps({"state": (turn["state"] or 0) + 1000})
        elif self.path == "/call/echo":
            return 200, f'{{"reply":{{"type":"{self.headers["Content-Type"]}","turn":{text}}}}}'
        elif self.path == "/call/peek" and "cursor" in options:
            count = turn["state"] or 0
            reply = {"new": list(range((body["cursor"] or 0) + 1, count + 1)), "cursor": count, **body.get("and", {})}
            if body.get("null if empty") and not reply["new"]:
                reply["cursor"] = None

            return 200, json.dumps({"reply": reply})
        elif self.path == "/call/peek" and body is None:
            reply = [turn["state"], *turn.get("headers", {}).values()]
            return 500 if (CONTROL / "broken").exists() else 200, json.dumps({"reply": reply})
        elif self.path in ("/call/respond", "/call/peek"):
            response = body["text"].replace("FILLER", "x" * body.get("filler", 0))
            return body.get("status", 200), response, body.get("headers")
        elif body == "fail once":
            return 500 if turn["attempt"] == 1 else 200, json.dumps({"state": 1000})
        elif body == "fail" or turn["state"] == "not a number":
            return 500, "{}"
        elif body == "unavailable":
            return 503, "{}"
        elif body == "misspell":
            return 200, json.dumps({"stat": 1})
        elif body == "announce":
            return 200, json.dumps({"publish": [{"subject": "seen.x", "body": turn["sequence"]}]})
        elif body == "keep the turn":
            return 200, json.dumps({"state": turn})
        elif self.path == "/call/crash" or body == "crash":
            os._exit(1)
        else:
            with ONE_THREAD:
                time.sleep(body.get("work", 0))

            time.sleep(body.get("sleep", 0))
            count = (turn["state"] or 0) + body["by"]
            return 200, json.dumps({"state": count, "reply": {"count": count}})

    def respond(self, status, text, headers=None):
        headers = {"Content-Encoding": "gzip"} if (CONTROL / "zipped").exists() else headers or {}
        content = gzip.compress(text.encode()) if "Content-Encoding" in headers else text.encode()

        self.send_response_only(status)
        for name, value in {**headers, "Content-Length": len(content)}.items():
            self.send_header(name, str(value))

        self.end_headers()
        self.wfile.write(content)


ThreadingHTTPServer.request_queue_size = 256
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
