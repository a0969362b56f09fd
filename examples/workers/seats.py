"""Seat reservations that expire, with FastAPI. The key is a show.

`hold` with {"key","seat","customer"} holds a seat for HOLD_SECONDS, `buy` sells it to that customer, and `seats` lists
the seats that are taken. Sales and expired holds are published to a stream.

nats-ring dev --state -- --publish 'seats.>' -- sh -c 'exec uvicorn --port $PORT seats:app'
nats stream add SEATS --subjects 'seats.>' --defaults
"""

import os
import time

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel

HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "600"))

app = FastAPI()


class Seat(BaseModel):
    customer: str
    held_until: float | None  # None once it is sold


class Show(BaseModel):
    key: str
    # The sidecar treats FastAPI's validation error for this field as the worker's failure, not the caller's.
    state: dict[str, Seat] | None


class Order(BaseModel):
    seat: str
    customer: str


class Call(Show):
    body: Order


def event(kind: str, show: Show, seat: str, customer: str) -> dict[str, object]:
    return {"subject": f"seats.{kind}", "body": {"show": show.key, "seat": seat, "customer": customer}}


def expire(show: Show) -> tuple[dict[str, Seat], list[dict[str, object]]]:
    """Returns the seats that are still taken, and an event for each hold that has expired."""
    now = time.time()
    seats = {}
    events = []

    for name, seat in (show.state or {}).items():
        if seat.held_until is not None and seat.held_until <= now:
            events.append(event("expired", show, name, seat.customer))
        else:
            seats[name] = seat

    return seats, events


def commit(seats: dict[str, Seat], events: list[dict[str, object]], reply: object = None) -> dict[str, object]:
    """A key has one timer, so it is set for the hold that expires first."""
    deadlines = [seat.held_until for seat in seats.values() if seat.held_until is not None]
    timer = min(deadlines) - time.time() if deadlines else None
    updates = {"state": seats or None, "timer": timer}
    clear = [name for name, value in updates.items() if value is None]

    return {**updates, "clear": clear, "publish": events, "reply": reply}


@app.get("/health")
def health() -> dict[str, object]:
    return {"operations": ["hold", "buy"], "reads": ["seats"], "nulls": "ignore"}


@app.post("/call/hold")
def hold(call: Call) -> dict[str, object]:
    seats, events = expire(call)
    if call.body.seat in seats:
        raise HTTPException(409, "the seat is taken")

    seats[call.body.seat] = Seat(customer=call.body.customer, held_until=time.time() + HOLD_SECONDS)
    return commit(seats, events, {"held_for": HOLD_SECONDS})


@app.post("/call/buy")
def buy(call: Call) -> dict[str, object]:
    seats, events = expire(call)
    seat = seats.get(call.body.seat)
    if seat is None or seat.customer != call.body.customer or seat.held_until is None:
        raise HTTPException(409, "the customer does not hold this seat")

    seat.held_until = None
    events.append(event("sold", call, call.body.seat, seat.customer))
    return commit(seats, events, {"sold": call.body.seat})


@app.post("/call/seats")
def list_seats(show: Show) -> dict[str, object]:
    seats, _ = expire(show)
    return {"reply": {name: "sold" if seat.held_until is None else "held" for name, seat in seats.items()}}


@app.post("/timer")
def timer(show: Show) -> dict[str, object]:
    seats, events = expire(show)
    return commit(seats, events)
