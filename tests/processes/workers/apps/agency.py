"""The booking service of `examples/workers/trip.go`, for `stateful/saga.rs`. GET returns the bookings of each trip.

Venice has no cars. In Atlantis, a hotel is booked but its response is an error. Every seventh request fails too.
"""

import itertools
import json
import os
import random
import threading
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

LOCK = threading.Lock()
REQUESTS = itertools.count()
BOOKED = set()
CANCELLED = set()


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        with LOCK:
            self.respond(200, {trip: sum(other == trip for other, _ in BOOKED) for trip, _ in BOOKED})

    def do_PUT(self):
        booking, city = self.read_booking()

        with LOCK:
            if booking in CANCELLED or (city, booking[1]) == ("Venice", "car"):
                return self.respond(409, None)

            BOOKED.add(booking)
            self.respond(500 if (city, booking[1]) == ("Atlantis", "hotel") or next(REQUESTS) % 7 == 0 else 200, None)

    def do_DELETE(self):
        booking, _ = self.read_booking()

        with LOCK:
            if next(REQUESTS) % 7 == 0:
                return self.respond(500, None)

            CANCELLED.add(booking)
            BOOKED.discard(booking)
            self.respond(200, None)

    def read_booking(self):
        query = dict(parse_qsl(urlsplit(self.path).query))
        time.sleep(random.Random(self.path).uniform(0.2, 1.5))

        return (query["trip"], query["item"]), query["city"]

    def respond(self, status, value):
        self.send_response_only(status)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())


ThreadingHTTPServer.request_queue_size = 256
server = ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler)
print("listening", flush=True)
server.serve_forever()
