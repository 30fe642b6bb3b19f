"""Futures of nested records, which are read as they complete."""

import concurrent.futures
import sys
from concurrent.futures import ProcessPoolExecutor
from decimal import Decimal

TAX = {"books": Decimal("0.07"), "tools": Decimal("0.19")}


def total(invoice):
    return sum(price * (1 + TAX[kind]) for kind, price in invoice["items"])


def invoice(number):
    return {"number": number, "items": [(kind, Decimal(number) / 100) for kind in TAX]}


with ProcessPoolExecutor(2) as pool:
    numbers = {pool.submit(total, invoice(n)): n for n in range(3_000 * int(sys.argv[1]))}
    completed = concurrent.futures.as_completed(numbers)
    totals = {numbers[future]: future.result() for future in completed}
print(sum(totals.values()))
