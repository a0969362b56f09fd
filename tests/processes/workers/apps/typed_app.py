"""A stateful worker with pydantic models at their defaults, whose handlers can be slow, reject, raise or crash.

Each turn is appended to the file `turns` in CONTROL. If the file `strict` exists there at startup, the state has a new
required field. With the file `fixed`, no message crashes the worker. With `unrouted`, it lacks `/message`.
"""

import os
import time
from pathlib import Path
from typing import Any

from fastapi import BackgroundTasks, FastAPI, HTTPException, Response
from pydantic import BaseModel

CONTROL = Path(os.environ["CONTROL"])
IS_FIXED = (CONTROL / "fixed").exists()
OPERATIONS = ["add", "add_slowly", "arm", "forget", "fail", "fail_later", "decide"]

app = FastAPI()


class Cart(BaseModel):
    items: list[str] = []
    balance: int = 0

    if (CONTROL / "strict").exists():
        currency: str


class Order(BaseModel):
    item: str = ""
    by: int = 0
    seconds: float = 0
    status: int = 0


class Event(BaseModel):
    key: str
    attempt: int
    state: Cart | None


class Turn(Event):
    headers: dict[str, str] = {}
    body: Order


class Result(BaseModel):
    state: Cart | None = None
    reply: Any = None
    timer: float | None = None
    publish: list[dict] | None = None
    clear: list[str] | None = None


def record(event):
    with open(CONTROL / "turns", "a") as file:
        file.write(f"{event.key} {event.attempt}\n")


@app.get("/health")
def health():
    return {"operations": OPERATIONS, "reads": ["look"], "nulls": "ignore"}


@app.post("/call/add")
def add(turn: Turn) -> Result:
    cart = turn.state or Cart()
    cart.items.append(turn.body.item)
    cart.balance += turn.body.by
    return Result(state=cart)


@app.post("/call/add_slowly")
def add_slowly(turn: Turn) -> Result:
    record(turn)
    time.sleep(turn.body.seconds)
    return add(turn)


@app.post("/call/arm")
def arm(turn: Turn) -> Result:
    return Result(timer=turn.body.seconds)


@app.post("/call/forget")
def forget() -> Result:
    return Result(clear=["state", "timer"])


@app.post("/call/look")
def look(turn: Turn) -> Result:
    record(turn)
    time.sleep(turn.body.seconds)
    return Result(reply=turn.headers)


@app.post("/call/fail")
def fail(turn: Turn):
    record(turn)
    time.sleep(turn.body.seconds)
    raise RuntimeError("a bug in the handler")


@app.post("/call/fail_later")
def fail_later(turn: Turn, tasks: BackgroundTasks) -> Result:
    tasks.add_task(fail, turn)
    return Result()


@app.post("/call/decide")
def decide(turn: Turn, response: Response) -> Result:
    record(turn)
    if turn.body.status >= 400:
        raise HTTPException(turn.body.status, {"needed": 7}, {"Location": "/top-up", "X-Secret": "1"})

    response.status_code = turn.body.status
    response.headers["Location"] = "/carts/7"
    # FastAPI encodes a header as Latin-1.
    response.headers["X-Owner"] = "José" if turn.key == "latin" else "José".encode().decode("latin-1")
    return Result(state=Cart(), reply="created")


@app.post("/timer")
def timer(event: Event) -> Result:
    record(event)
    if event.attempt < 3:
        raise RuntimeError("not yet")

    return Result(state=Cart(balance=event.attempt))


@app.post("/misspelt" if (CONTROL / "unrouted").exists() else "/message")
def message(turn: Turn) -> Result:
    if turn.body.status == 404:
        raise HTTPException(404)

    if turn.body.item == "crash" and not IS_FIXED:
        os._exit(1)

    return add(turn)
