"""Seat reservations that expire, with FastAPI. The key is one row of a show, such as "gala:A".

`hold` with {"key","seat","customer"} holds a seat for HOLD_SECONDS, `buy` sells it to that customer, and `seats` lists
the seats that are taken. Each hold has a timer with the name of its seat. Sales and expired holds are published to a
stream.

nats-ring dev --state -- --publish 'seats.>' -- sh -c 'exec uvicorn --port $PORT seats:app'
nats stream add SEATS --subjects 'seats.>' --max-bytes 100MiB --defaults

On a NATS cluster, add `--replicas 3` to the second command.
"""

import os

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field

HOLD_SECONDS = float(os.environ.get("HOLD_SECONDS", "600"))
# A key has at most this many named timers.
HOLDS_MAX = 64

app = FastAPI()


# During a deploy, newer code may have added fields to the state. Without `extra`, this code would erase them.
class Seat(BaseModel, extra="allow"):
    customer: str
    is_sold: bool


class Row(BaseModel):
    key: str
    # The sidecar treats FastAPI's validation error for this field as the worker's failure, not the caller's.
    state: dict[str, Seat] | None
    timers: dict[str, float] = {}


class Order(BaseModel):
    seat: str = Field(min_length=1, max_length=32)
    customer: str


class Call(Row):
    body: Order


class Timer(Row):
    name: str


def event(kind: str, row: Row, seat: str, customer: str) -> dict[str, object]:
    return {"subject": f"seats.{kind}", "body": {"row": row.key, "seat": seat, "customer": customer}}


@app.get("/health")
def health() -> dict[str, object]:
    return {"operations": ["hold", "buy"], "reads": ["seats"]}


@app.post("/call/hold")
def hold(call: Call) -> dict[str, object]:
    seats = call.state or {}
    if call.body.seat in seats:
        raise HTTPException(409, "the seat is taken")

    if len(call.timers) == HOLDS_MAX:
        raise HTTPException(409, "too many seats of this row are held")

    seats[call.body.seat] = Seat(customer=call.body.customer, is_sold=False)
    return {"state": seats, "timers": {call.body.seat: HOLD_SECONDS}, "reply": {"held_for": HOLD_SECONDS}}


@app.post("/call/buy")
def buy(call: Call) -> dict[str, object]:
    seats = call.state or {}
    name = call.body.seat
    seat = seats.get(name)
    if seat is None or seat.is_sold or seat.customer != call.body.customer:
        raise HTTPException(409, "the customer does not hold this seat")

    seat.is_sold = True
    sale = event("sold", call, name, call.body.customer)

    return {"state": seats, "clear": [f"timer:{name}"], "publish": [sale], "reply": {"sold": name}}


@app.post("/call/seats")
def list_seats(row: Row) -> dict[str, object]:
    return {"reply": {name: "sold" if seat.is_sold else "held" for name, seat in (row.state or {}).items()}}


@app.post("/timer")
def expire(timer: Timer) -> dict[str, object]:
    seats = timer.state or {}
    seat = seats.pop(timer.name, None)

    # An operator's `state set` keeps the timers.
    if seat is None or seat.is_sold:
        return {}

    expiry = event("expired", timer, timer.name, seat.customer)
    return {"state": seats, "publish": [expiry]} if seats else {"clear": ["state"], "publish": [expiry]}
