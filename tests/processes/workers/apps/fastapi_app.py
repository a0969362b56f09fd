"""A counter as a FastAPI user would write it."""

import os
import time
import uuid

from fastapi import FastAPI, Header
from pydantic import BaseModel

app = FastAPI()
INSTANCE = uuid.uuid4().hex
partitions = {}


class Add(BaseModel):
    key: str
    by: int


@app.middleware("http")
async def name_the_instance(request, call_next):
    response = await call_next(request)
    response.headers["Ring-Instance"] = INSTANCE
    return response


@app.get("/health")
def health():
    return {"operations": ["add", "block", "fail", "user"], "hooks": ["own", "snapshot", "restore", "message"]}


@app.post("/own")
async def own(body: dict):
    partitions.update({grant["partition"]: {} for grant in body["grants"] if grant["fresh"]})


@app.post("/snapshot")
async def snapshot(ring_partition: int = Header()):
    return partitions[ring_partition]


@app.post("/restore")
async def restore(counts: dict[str, int], ring_partition: int = Header()):
    partitions[ring_partition] = counts


@app.post("/call/add")
async def add(body: Add, ring_partition: int = Header()):
    counts = partitions[ring_partition]
    counts[body.key] = counts.get(body.key, 0) + body.by
    return {"count": counts[body.key]}


@app.post("/call/block")
def block():
    time.sleep(5)


@app.post("/call/fail")
async def fail():
    raise RuntimeError("a bug in the handler")


@app.post("/call/user")
async def user(x_user: str | None = Header(None), x_other: str | None = Header(None)):
    return [x_user, x_other]


@app.post("/message")
async def message(body: dict, ring_partition: int = Header(), ring_key: str = Header()):
    if not os.path.exists(body["crashes_without"]):
        os._exit(1)

    partitions[ring_partition][ring_key] = 1
