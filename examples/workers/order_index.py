"""Keeps a SQLite table of the orders in recipes.py current, so that they can be queried across keys.

pip install nats-py
python3 order_index.py nats://localhost:4222 orders.db
"""

import asyncio
import json
import sqlite3
import sys

import nats

CREATE = "CREATE TABLE IF NOT EXISTS orders (key TEXT PRIMARY KEY, status TEXT, version INTEGER)"
UPSERT = """
    INSERT INTO orders VALUES (:key, :status, :version)
    ON CONFLICT (key) DO UPDATE SET status = :status, version = :version WHERE version < :version
"""


async def main(url: str, path: str) -> None:
    database = sqlite3.connect(path)
    database.execute("PRAGMA journal_mode = WAL")
    database.execute(CREATE)

    connection = await nats.connect(url, max_reconnect_attempts=-1)
    consumer = await connection.jetstream().pull_subscribe("summaries.orders", durable="order-index")

    while True:
        try:
            messages = await consumer.fetch(100, timeout=1)
        except TimeoutError:
            continue

        with database:
            database.executemany(UPSERT, [json.loads(message.data) for message in messages])

        for message in messages:
            await message.ack()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2]))
