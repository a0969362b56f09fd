"""The example assistant, with a model that imitates the server that its question names."""

import json
import os
from collections import Counter

from fastapi import FastAPI
from fastapi.responses import JSONResponse, StreamingResponse

os.environ["MODEL"] = "odd"
os.environ["OPENAI_BASE_URL"] = f"http://127.0.0.1:{os.environ['PORT']}/odd"

from assistant import app  # noqa: E402

model = FastAPI()
app.mount("/odd", model)
requests = Counter()


def stream(*choices):
    return StreamingResponse(f"data: {json.dumps({'choices': [choice]})}\n\n" for choice in choices)


def text(content, finish_reason=None):
    return {"index": 0, "delta": {"content": content}, "finish_reason": finish_reason}


def call_without_index(name, factor):
    function = {"name": "multiply", "arguments": json.dumps({"a": factor, "b": 2})}
    call = {"id": name, "function": function, "extra_content": {"signature": name}}

    return {"index": 0, "delta": {"tool_calls": [call]}}


@model.post("/chat/completions")
async def complete(request: dict):
    *earlier, last = request["messages"]
    question = last["content"]
    requests[question] += 1

    if last["role"] == "tool":
        signatures = [call["extra_content"]["signature"] for call in earlier[-2]["tool_calls"]]
        return stream(text(" ".join([*signatures, earlier[-1]["content"], question]), "stop"))

    if question == "ollama":
        return stream(text("")) if requests[question] == 1 else stream(text("second attempt", "stop"))

    if question == "azure":
        return stream(text("no "), {"index": 0, "content_filter_results": {}}, text("delta", "stop"))

    if question == "gemini":
        return stream(call_without_index("x", 3), call_without_index("y", 4), text(None, "stop"))

    if question == "rate limit":
        return JSONResponse({"error": {"message": "slow down"}}, 429, {"Retry-After": "3600"})

    if question == "context":
        return JSONResponse({"error": {"message": f"too many tokens in request {requests[question]}"}}, 400)

    if question.startswith("russian"):
        return stream(*[text("я" * 1000)] * 50, text("", "stop"))

    return stream(text("half a", question))
