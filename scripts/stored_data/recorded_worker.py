"""An HTTP worker inside the recorder, which lists its requests."""

import json
import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from email.message import Message
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from recording import Recording


@dataclass
class Request:
    path: str
    headers: Message
    body: Any


@dataclass
class Reply:
    body: Any = None
    status: int = 200
    headers: dict[str, str] = field(default_factory=dict)


class Worker:
    """Responds with `health` to health checks, and with `respond` to all else, until the recording ends."""

    def __init__(self, recording: Recording, health: dict[str, Any], respond: Callable[[Request], Reply]) -> None:
        requests: list[Request] = []

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self.send(Reply(health))

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                request = Request(self.path, self.headers, json.loads(body or b"null"))
                requests.append(request)
                self.send(respond(request))

            def send(self, reply: Reply) -> None:
                body = json.dumps(reply.body).encode()
                headers = {"Ring-Instance": "1", "Content-Type": "application/json", "Content-Length": str(len(body))}

                self.send_response_only(reply.status)
                for name, value in (headers | reply.headers).items():
                    self.send_header(name, value)

                self.end_headers()
                self.wfile.write(body)

            def handle(self) -> None:
                # The recorder kills nodes in the middle of their requests.
                with suppress(ConnectionError):
                    super().handle()

        server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        recording.cleanup.callback(server.shutdown)

        self.requests = requests
        self.flags = f"--worker http://127.0.0.1:{server.server_port} --worker-timeout 20s"
