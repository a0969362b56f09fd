"""An assistant whose answers appear as they are generated. The key is a conversation.

The model and its tool run as jobs, so a conversation can be read and stopped meanwhile. Set MODEL to use any server
that the `openai` package can reach, with OPENAI_BASE_URL and OPENAI_API_KEY. Without it, a scripted model answers.

nats-ring dev --state --site public -- --pass-status -- sh -c 'exec python3 -m uvicorn --port $PORT assistant:app'
"""

import json
import os
import secrets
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
PAGE_EXCHANGES = 5
PAGE_BYTES = 80_000
QUESTION_MAX_CHARS = 2000
ANSWER_MAX_BYTES = 60_000
TOOL_MESSAGES_MAX = 8

# Any other error of the model, such as an exceeded context, would only happen again.
RETRIED_STATUSES = {408, 409, 429, *range(500, 600)}
NOTES = {"length": "The answer was too long, and is cut off", "content_filter": "The model has withheld its answer"}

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


# During a deploy, newer code may have added fields to the state. Without `extra`, this code would erase them.
class Exchange(BaseModel, extra="allow"):
    question: str
    # The model's calls of tools and their results, in the form that the model takes.
    tool_messages: list[Json] = []
    answer: str | None = None
    note: str | None = None
    # Set with the answer. A page's cursor is the last one that it has.
    id: str | None = None


class Conversation(BaseModel, extra="allow"):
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
    body: str | None = Field(None, max_length=ANSWER_MAX_BYTES)


class ViewTurn(Turn):
    body: Json | None = None


class ResultTurn(Turn):
    operation: str
    result: Any = None
    error: str | None = None


@app.get("/health")
async def health() -> Json:
    operations = {"operations": ["ask", "stop"], "reads": ["view"], "internal": ["archive"]}
    return {**operations, "jobs": {"model": 50, "tools": 50}}


def size_of(value: Any) -> int:
    return len(json.dumps(value, ensure_ascii=False, default=BaseModel.model_dump).encode(errors="replace"))


def fills_pages(exchanges: list[Exchange], pages: int) -> bool:
    return len(exchanges) > pages * PAGE_EXCHANGES or size_of(exchanges) > pages * PAGE_BYTES


@app.post("/call/ask")
async def ask(turn: AskTurn) -> Json:
    if turn.jobs or "/" in turn.key:
        raise HTTPException(409, "Wait for the answer, or stop it." if turn.jobs else "A name cannot contain '/'.")

    conversation = turn.conversation()
    conversation.exchanges.append(Exchange(question=turn.body.text))
    sends = []

    if fills_pages(conversation.exchanges, 2):
        page = Conversation(exchanges=[])
        while fills_pages(conversation.exchanges, 1):
            page.exchanges.append(conversation.exchanges.pop(0))

        conversation.pages += 1
        sends.append({"key": f"{turn.key}/{conversation.pages}", "operation": "archive", "body": page})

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
async def view(turn: ViewTurn) -> Json:
    """Replies with the exchanges that have finished since the cursor, or with a snapshot if that is unknown."""
    conversation = turn.conversation()
    finished = [exchange for exchange in conversation.exchanges if exchange.answer is not None]
    ids = [exchange.id for exchange in finished]

    cursor = (turn.body or {}).get("cursor")
    start = ids.index(cursor) + 1 if cursor and cursor in ids else 0

    reply = {
        "snapshot": start == 0,
        "finished": finished[start:],
        "pages": conversation.pages,
        "current": next(iter(conversation.exchanges[len(finished) :]), None),
        "partial_answer": turn.jobs.get("answer", {}).get("progress", ""),
        "cursor": ids[-1] if ids else "",
    }

    return {"reply": reply}


@app.post("/result")
async def on_result(turn: ResultTurn) -> Json:
    conversation = turn.conversation()
    exchange = conversation.exchanges[-1]

    if turn.result is None:
        return finish(conversation, "", turn.error or "The model has not answered")

    if turn.operation == "tools":
        exchange.tool_messages += turn.result
        return {"state": conversation, "jobs": model_job(conversation)}

    note = turn.result.pop("note", None)
    calls = turn.result["tool_calls"]
    if note or not calls:
        return finish(conversation, turn.result["content"], note)

    if len(exchange.tool_messages) + len(calls) >= TOOL_MESSAGES_MAX or size_of([exchange, turn.result]) > PAGE_BYTES:
        return finish(conversation, "", "The model has called too many tools")

    exchange.tool_messages.append({"role": "assistant", **turn.result})
    return {"state": conversation, "jobs": {"answer": {"operation": "tools", "body": calls}}}


def finish(conversation: Conversation, answer: str, note: str | None) -> Json:
    exchange = conversation.exchanges[-1]
    exchange.answer = answer
    exchange.note = note
    exchange.id = secrets.token_hex(8)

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


@app.post("/job/model", response_model=None)
async def run_model(job: Json) -> StreamingResponse | Json:
    # Once the response has begun, an exception can no longer say what went wrong.
    try:
        chunks = await client.chat.completions.create(
            model=os.environ.get("MODEL", "scripted"), messages=job["body"], tools=[MULTIPLY], stream=True
        )
    except openai.APIStatusError as error:
        note = f"The model has failed: {error!s:.500}"
        if error.status_code not in RETRIED_STATUSES:
            return {"result": {"content": "", "tool_calls": [], "note": note}}

        delay = error.response.headers.get("Retry-After")
        raise HTTPException(502, note, {"Retry-After": delay} if delay else None) from error
    except openai.APIError as error:
        raise HTTPException(502, f"The model has failed: {error}") from error

    return StreamingResponse(json.dumps(line, ensure_ascii=False) + "\n" async for line in relay(chunks))


async def relay(chunks: openai.AsyncStream[ChatCompletionChunk]) -> AsyncIterator[Json]:
    content = ""
    calls: dict[int | str | None, Json] = {}

    # If the user stops the answer, this also closes the connection to the model.
    async with chunks:
        async for choice in (choice async for chunk in chunks for choice in chunk.choices):
            # Some servers leave out fields that the client's types promise.
            delta = choice.model_dump(warnings=False).get("delta") or {}
            text = delta.get("content") or ""

            for part in delta.get("tool_calls") or []:
                add_to_call(calls, part)

            is_too_long = size_of([content + text, *calls.values()]) > ANSWER_MAX_BYTES
            if text and not is_too_long:
                content += text
                yield {"progress": content}

            if reason := "length" if is_too_long else choice.finish_reason:
                note = NOTES.get(reason)
                yield {"result": {"content": content, "tool_calls": [] if note else [*calls.values()], "note": note}}
                return

    raise RuntimeError("the model's stream has ended without a finish reason")


def add_to_call(calls: dict[int | str | None, Json], part: Json) -> None:
    """A part without an index belongs to the call with its ID, or else to the last one."""
    place = part["index"] if part.get("index") is not None else part.get("id") or next(reversed(calls), None)
    new_call = {"id": part.get("id"), "type": "function", "function": {"name": "", "arguments": ""}}
    call = calls.setdefault(place, new_call)

    for field in ("name", "arguments"):
        call["function"][field] += (part.get("function") or {}).get(field) or ""

    # Gemini needs this back.
    if "extra_content" in part:
        call["extra_content"] = part["extra_content"]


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
