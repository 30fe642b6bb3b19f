"""Tells whether another thread of the program has run, and so may have changed a value."""

import threading
import time

#: The threads that run none of the program's code. That of a pool leaves once it has a callback.
passive_names = {"allhands-end", "allhands-log", "allhands-pool", "allhands-sweep"}


def processor_times() -> dict[int, int]:
    """Two equal results prove that no other thread has run between them."""
    own = threading.get_native_id()
    times = {}
    for thread in threading.enumerate():
        if thread.native_id and thread.native_id != own and thread.name not in passive_names:
            try:
                times[thread.native_id] = time.clock_gettime_ns(_clock_of(thread.native_id))
            except OSError:
                # The thread has ended.
                continue
    return times


def _clock_of(thread: int) -> int:
    """Linux's id of a thread's clock. `pthread_getcpuclockid` crashes if the thread has ended."""
    return ~thread << 3 | 6
