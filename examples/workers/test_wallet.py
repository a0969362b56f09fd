"""Tests the wallet's handlers without a ring: each is a function from a turn to a result.

python3 -m unittest test_wallet
"""

import unittest

from fastapi import HTTPException
from wallet import DepositTurn, Transfer, TransferTurn, Wallet, credit, transfer


class TransferTest(unittest.TestCase):
    def test_the_credit_equals_the_debit(self) -> None:
        debited = transfer(TransferTurn(state=Wallet(balance=100), body=Transfer(to="bob", amount=30)))
        [payment] = debited.send or []
        credited = credit(DepositTurn(body=payment.body))

        self.assertEqual((debited.state, credited.state), (Wallet(balance=70), Wallet(balance=30)))

    def test_a_wallet_cannot_be_overdrawn(self) -> None:
        with self.assertRaises(HTTPException):
            transfer(TransferTurn(body=Transfer(to="bob", amount=1)))
