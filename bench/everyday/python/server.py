"""Twenty coroutines each hand one request after the other to an executor."""

import asyncio
import sys
import zlib
from concurrent.futures import ProcessPoolExecutor


def respond(request):
    return zlib.compress(request * 100)


async def serve(pool, client):
    sent = 0
    for number in range(150 * int(sys.argv[1])):
        request = f"client {client} asks for page {number}\n".encode()
        sent += len(await asyncio.get_running_loop().run_in_executor(pool, respond, request))
    return sent


async def main():
    with ProcessPoolExecutor(2) as pool:
        print(await asyncio.gather(*(serve(pool, client) for client in range(20))))


asyncio.run(main())
