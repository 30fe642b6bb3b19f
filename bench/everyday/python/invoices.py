"""Futures of nested records, which are read as they complete."""

import sys
from concurrent.futures import ProcessPoolExecutor
from concurrent.futures import as_completed
from decimal import Decimal

TAX = {"books": Decimal("0.07"), "tools": Decimal("0.19")}


def total(invoice):
    return sum(price * (1 + TAX[kind]) for kind, price in invoice["items"])


def invoice(number):
    return {"number": number, "items": [(kind, Decimal(number) / 100) for kind in TAX]}


with ProcessPoolExecutor(2) as pool:
    numbers = {pool.submit(total, invoice(n)): n for n in range(3_000 * int(sys.argv[1]))}
    totals = {numbers[future]: future.result() for future in as_completed(numbers)}
print(sum(totals.values()))
