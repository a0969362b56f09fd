"""The wallet example, with an exception in one of every twenty turns."""

import itertools

from wallet import app

TURNS = itertools.count(1)


@app.middleware("http")
async def fail_sometimes(request, call_next):
    response = await call_next(request)
    if request.method == "POST" and next(TURNS) % 20 == 0:
        raise RuntimeError("a bug in the handler")

    return response
