"""A stand-in for a model, with the streamed part of OpenAI's protocol for chats."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from typing import Any

from fastapi import FastAPI
from fastapi.responses import StreamingResponse

SECONDS_PER_WORD = 0.04
STORY = (
    "The old lighthouse keeper was due to leave at midnight, but a ship was still finding its way through the fog. "
    "He put down his bag, climbed the stairs again, and kept the lamp turning until she was safe in the harbour. "
    "Only then did he hand the keys and the logbook to the young woman who had come to replace him. "
    "She read every page, lit the lamp the next evening at the usual hour, and wrote her first line below his last. "
    "The sailors saw the same light in the same place, night after night, through storms and through calm. "
    "Years went by before one of them came ashore with a cake, and asked where the old man had gone. "
)

scripted_model = FastAPI()


@scripted_model.post("/chat/completions")
async def complete(request: dict[str, Any]) -> StreamingResponse:
    return StreamingResponse(events(request["messages"][-1]), media_type="text/event-stream")


async def events(last: dict[str, Any]) -> AsyncIterator[str]:
    if last["role"] == "tool":
        answer = f"That makes {last['content']}."
    elif product := re.search(r"(\d+)\s*(?:times|\*|x)\s*(\d+)", last["content"]):
        function = {"name": "multiply", "arguments": json.dumps({"a": product[1], "b": product[2]})}
        yield event({"tool_calls": [{"index": 0, "id": "call-1", "function": function}]}, "tool_calls")
        return
    elif "story" in last["content"].lower():
        answer = f"{STORY}The end."
    else:
        answer = f"You said: {last['content']}\n\nI am only a script. Ask me for a story, or for 12 times 34."

    for word in re.findall(r"\S+\s*", answer):
        await asyncio.sleep(SECONDS_PER_WORD)
        yield event({"content": word}, None)

    yield event({}, "stop")


def event(delta: dict[str, Any], finish_reason: str | None) -> str:
    return f"data: {json.dumps({'choices': [{'index': 0, 'delta': delta, 'finish_reason': finish_reason}]})}\n\n"
