"""Wallets with transfers between them, with FastAPI. The key is a wallet, and amounts are in cents.

`deposit` takes {"key","amount"}, `transfer` takes {"key","to","amount"}, and `balance` and `close` take {"key"}. A
transfer debits one wallet and sends a credit in the same commit. The credit takes effect exactly once.

nats-ring dev --state -- --pass-status -- sh -c 'exec python3 -m uvicorn --port $PORT wallet:app'
"""

from fastapi import FastAPI, HTTPException
from pydantic import BaseModel, Field

app = FastAPI()


# During a deploy, newer code may have added fields to the state. Without `extra`, this code would erase them.
class Wallet(BaseModel, extra="allow"):
    # With a default, a state of another shape would be read as an empty wallet, and overwritten.
    balance: int = Field(strict=True)


class Balance(BaseModel):
    balance: int


class Deposit(BaseModel):
    amount: int = Field(gt=0)


class Transfer(Deposit):
    # The ring would reject an invalid key too, but as the worker's failure.
    to: str = Field(min_length=1, max_length=200)


class Turn(BaseModel):
    # The sidecar treats FastAPI's validation error for this field as the worker's failure, not the caller's.
    state: Wallet | None = None

    def wallet(self) -> Wallet:
        return self.state or Wallet(balance=0)


class DepositTurn(Turn):
    body: Deposit


class TransferTurn(Turn):
    body: Transfer


class Send(BaseModel):
    key: str
    operation: str
    body: Deposit


class Result(BaseModel):
    state: Wallet | None = None
    reply: Balance | None = None
    send: list[Send] | None = None
    clear: list[str] | None = None


@app.get("/health")
def health() -> dict[str, object]:
    return {
        "operations": ["deposit", "transfer", "close"],
        "reads": ["balance"],
        "internal": ["credit"],
        "nulls": "ignore",
    }


@app.post("/call/deposit")
def deposit(turn: DepositTurn) -> Result:
    wallet = turn.wallet()
    wallet.balance += turn.body.amount

    return Result(state=wallet, reply=Balance(balance=wallet.balance))


@app.post("/call/transfer")
def transfer(turn: TransferTurn) -> Result:
    wallet = turn.wallet()
    if wallet.balance < turn.body.amount:
        raise HTTPException(402, "insufficient funds")

    wallet.balance -= turn.body.amount
    payment = Send(key=turn.body.to, operation="credit", body=Deposit(amount=turn.body.amount))

    return Result(state=wallet, reply=Balance(balance=wallet.balance), send=[payment])


@app.post("/call/credit")
def credit(turn: DepositTurn) -> Result:
    wallet = turn.wallet()
    wallet.balance += turn.body.amount

    return Result(state=wallet)


@app.post("/call/balance")
def balance(turn: Turn) -> Result:
    return Result(reply=Balance(balance=turn.wallet().balance))


@app.post("/call/close")
def close(turn: Turn) -> Result:
    if turn.wallet().balance > 0:
        raise HTTPException(409, "the wallet is not empty")

    return Result(clear=["state"])
