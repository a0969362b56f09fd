"""An assistant whose answers appear as they are generated. The key is a conversation.

The model and its tool run as jobs, so a conversation can be read and stopped meanwhile. Set MODEL to use any server
that the `openai` package can reach, with OPENAI_BASE_URL and OPENAI_API_KEY. Without it, a scripted model answers.

nats-ring dev --state --site public -- --pass-status -- sh -c 'exec python3 -m uvicorn --port $PORT assistant:app'
"""

import json
import os
from collections.abc import AsyncIterator
from typing import Any

import openai
from fastapi import FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from openai.types.chat import ChatCompletionChunk, ChatCompletionToolParam
from pydantic import BaseModel, Field
from scripted_model import scripted_model

Json = dict[str, Any]

# These limits keep a conversation's state, and a progress, within their sizes.
EXCHANGES_PER_PAGE = 5
QUESTION_MAX_CHARS = 2000
ANSWER_MAX_CHARS = 8000
TOOL_MESSAGES_MAX = 8

NUMBER = {"type": "number"}
MULTIPLY: ChatCompletionToolParam = {
    "type": "function",
    "function": {
        "name": "multiply",
        "description": "Multiply two numbers",
        "parameters": {"type": "object", "properties": {"a": NUMBER, "b": NUMBER}, "required": ["a", "b"]},
    },
}

app = FastAPI()

# The ring retries a job, so the client must not.
if "MODEL" in os.environ:
    client = openai.AsyncOpenAI(api_key=os.environ.get("OPENAI_API_KEY", "none"), max_retries=0)
else:
    app.mount("/scripted", scripted_model)
    client = openai.AsyncOpenAI(base_url=f"http://127.0.0.1:{os.environ['PORT']}/scripted", api_key="-", max_retries=0)


class Exchange(BaseModel):
    question: str
    # The model's calls of tools and their results, in the form that the model takes.
    tool_messages: list[Json] = []
    answer: str | None = None
    note: str | None = None


class Conversation(BaseModel):
    exchanges: list[Exchange]
    # Earlier exchanges are in the keys `<key>/1`, `<key>/2` and so on.
    pages: int = 0


class Turn(BaseModel):
    key: str
    state: Conversation | None = None
    jobs: dict[str, Json] = {}
    body: Any = None

    def conversation(self) -> Conversation:
        return self.state or Conversation(exchanges=[])


class Question(BaseModel):
    text: str = Field(min_length=1, max_length=QUESTION_MAX_CHARS)


class AskTurn(Turn):
    body: Question


class StopTurn(Turn):
    body: str | None = None


class ResultTurn(Turn):
    operation: str
    result: Any = None
    error: str | None = None


@app.get("/health")
async def health() -> Json:
    jobs = {"model": 50, "tools": 50}
    return {"operations": ["ask", "stop"], "reads": ["view"], "internal": ["archive"], "jobs": jobs, "nulls": "ignore"}


@app.post("/call/ask")
async def ask(turn: AskTurn) -> Json:
    if turn.jobs or "/" in turn.key:
        raise HTTPException(409, "Wait for the answer, or stop it." if turn.jobs else "A name cannot contain '/'.")

    conversation = turn.conversation()
    sends = []

    if len(conversation.exchanges) == 2 * EXCHANGES_PER_PAGE:
        page = Conversation(exchanges=conversation.exchanges[:EXCHANGES_PER_PAGE])
        del conversation.exchanges[:EXCHANGES_PER_PAGE]
        conversation.pages += 1
        sends.append({"key": f"{turn.key}/{conversation.pages}", "operation": "archive", "body": page})

    conversation.exchanges.append(Exchange(question=turn.body.text))
    return {"state": conversation, "jobs": model_job(conversation), "send": sends}


@app.post("/call/archive")
async def archive(turn: Turn) -> Json:
    return {"state": turn.body}


@app.post("/call/stop")
async def stop(turn: StopTurn) -> Json:
    """Only reads see a job's progress, so the page sends the part of the answer that it shows."""
    if not turn.jobs:
        return {}

    return {**finish(turn.conversation(), turn.body or "", "Stopped"), "clear": ["jobs"]}


@app.post("/call/view")
async def view(turn: Turn) -> Json:
    partial_answer = turn.jobs.get("answer", {}).get("progress", "")
    return {"reply": {**turn.conversation().model_dump(), "partial_answer": partial_answer}}


@app.post("/result")
async def on_result(turn: ResultTurn) -> Json:
    conversation = turn.conversation()
    exchange = conversation.exchanges[-1]

    if turn.error:
        return finish(conversation, "", turn.error)

    if turn.operation == "tools":
        exchange.tool_messages += turn.result
        return {"state": conversation, "jobs": model_job(conversation)}

    calls = turn.result["tool_calls"]
    if not calls:
        return finish(conversation, turn.result["content"], None)

    if len(exchange.tool_messages) + len(calls) >= TOOL_MESSAGES_MAX:
        return finish(conversation, "", "The model has called too many tools")

    exchange.tool_messages.append({"role": "assistant", **turn.result})
    return {"state": conversation, "jobs": {"answer": {"operation": "tools", "body": calls}}}


def finish(conversation: Conversation, answer: str, note: str | None) -> Json:
    conversation.exchanges[-1].answer = answer[:ANSWER_MAX_CHARS]
    conversation.exchanges[-1].note = note

    return {"state": conversation}


def model_job(conversation: Conversation) -> Json:
    """A job has no state, so its body carries the messages."""
    messages: list[Json] = []

    for exchange in conversation.exchanges:
        messages.append({"role": "user", "content": exchange.question})

        if exchange.answer is None:
            messages += exchange.tool_messages
        else:
            messages.append({"role": "assistant", "content": exchange.answer or "(no answer)"})

    return {"answer": {"operation": "model", "body": messages, "attempts": 4}}


@app.post("/job/model")
async def run_model(job: Json) -> StreamingResponse:
    # Once the response has begun, an exception can no longer say what went wrong.
    try:
        chunks = await client.chat.completions.create(
            model=os.environ.get("MODEL", "scripted"), messages=job["body"], tools=[MULTIPLY], stream=True
        )
    except openai.APIError as error:
        raise HTTPException(502, f"The model has failed: {error}") from error

    return StreamingResponse(json.dumps(line, ensure_ascii=False) + "\n" async for line in relay(chunks))


async def relay(chunks: openai.AsyncStream[ChatCompletionChunk]) -> AsyncIterator[Json]:
    content = ""
    calls: dict[int, Json] = {}

    # If the user stops the answer, this also closes the connection to the model.
    async with chunks:
        async for choice in (choice async for chunk in chunks for choice in chunk.choices):
            if choice.delta.content:
                content += choice.delta.content
                yield {"progress": content}

            for part in choice.delta.tool_calls or []:
                new_call = {"id": part.id, "type": "function", "function": {"name": "", "arguments": ""}}
                function = calls.setdefault(part.index, new_call)["function"]
                function["name"] += part.function and part.function.name or ""
                function["arguments"] += part.function and part.function.arguments or ""

            # A stream that ends before this has been cut off. The attempt then has no result, and is repeated.
            if choice.finish_reason or len(content) >= ANSWER_MAX_CHARS:
                yield {"result": {"content": content, "tool_calls": list(calls.values())}}
                return


@app.post("/job/tools")
async def run_tools(job: Json) -> Json:
    """A real tool would call another system here. It can run more than once, with the same `id` in its job."""
    return {"result": [{"role": "tool", "tool_call_id": call["id"], "content": run_tool(call)} for call in job["body"]]}


def run_tool(call: Json) -> str:
    try:
        arguments = json.loads(call["function"]["arguments"])
        return f"{float(arguments['a']) * float(arguments['b']):.15g}"
    except (KeyError, OverflowError, TypeError, ValueError):
        return "Error: the only tool is multiply, with the numbers a and b"
