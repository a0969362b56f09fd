"""Jobs on FastAPI, for `stateful/job_frameworks.rs`."""

import asyncio
import json
import os
import time
from pathlib import Path

from fastapi import BackgroundTasks, FastAPI
from fastapi.responses import StreamingResponse

app = FastAPI()

if "MIDDLEWARE" in os.environ:

    @app.middleware("http")
    async def pass_on(request, call_next):
        return await call_next(request)


@app.get("/health")
def health():
    jobs = {"sleep": 50, "stream": 10, "background": 1}
    return {"operations": ["run"], "reads": ["view"], "jobs": jobs}


@app.post("/call/run")
def run(turn: dict):
    return turn["body"]


@app.post("/call/view")
def view(turn: dict):
    return {"reply": turn.get("jobs", {}).get("job", {}).get("progress")}


@app.post("/result")
def result(turn: dict):
    return {"state": turn}


@app.post("/job/sleep")
def sleep(job: dict):
    time.sleep(job["body"]["seconds"])
    return {"result": job["attempt"]}


@app.post("/job/background")
def background(job: dict, tasks: BackgroundTasks):
    """Leaves a task that fails during the next job."""

    def fail():
        time.sleep(0.5)
        raise RuntimeError("on purpose")

    if job["name"] == "job":
        time.sleep(2)
    else:
        tasks.add_task(fail)

    return {"result": job["attempt"]}


@app.post("/job/stream")
async def stream(job: dict):
    async def lines():
        try:
            for step in range(1, job["body"]["steps"] + 1):
                yield json.dumps({"progress": step})
                await asyncio.sleep(0.1)
        finally:
            (Path(os.environ["CONTROL"]) / job["key"]).touch()

        if job["attempt"] <= job["body"]["failures"]:
            raise RuntimeError("on purpose")

        yield json.dumps({"result": job["attempt"]})

    return StreamingResponse(lines())
