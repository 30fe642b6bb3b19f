"""An exchange rate is asked for once an hour, whichever program wants it: `rates.py URL`

The server answers `URL/EUR` with `{"rates": {"USD": 1.08}}`.
"""

import json
import sys
from urllib.request import urlopen

from allhands import Memory, expires_after

memory = Memory("rates", verbose=0)


@memory.cache(cache_validation_callback=expires_after(hours=1))
def exchange_rate(server, base, target):
    with urlopen(f"{server}/{base}") as response:
        return json.load(response)["rates"][target]


server = sys.argv[1] if sys.argv[1:] else sys.exit("usage: rates.py URL")
for _ in range(2):
    print(f"a euro is {exchange_rate(server, 'EUR', 'USD')} dollars")
