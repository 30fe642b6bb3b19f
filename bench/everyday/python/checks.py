"""`Executor.map` without a chunk size. Each call logs a line."""

import logging
import sys
from concurrent.futures import ProcessPoolExecutor

logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
log = logging.getLogger(__name__)


def is_valid(account, modulus):
    remainder = int(account) % modulus
    log.info("account %s leaves %d", account, remainder)
    return remainder == 1


accounts = [f"{n**3:020}" for n in range(4_000 * int(sys.argv[1]))]
with ProcessPoolExecutor(2) as pool:
    print(sum(pool.map(is_valid, accounts, [97] * len(accounts))))
