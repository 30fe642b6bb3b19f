"""The condition of a future, which costs a lock until somebody waits for it.

A `threading.Condition` consists of eight objects that the garbage collector must visit. A program
may hold a million futures, and waits for few of them.
"""

import _thread
import threading


class LazyCondition(_thread.RLock):  # type: ignore[misc]
    """Has the methods of `threading.Condition` that `concurrent.futures` uses."""

    _condition: threading.Condition | None = None

    def wait(self, timeout: float | None = None) -> bool:
        self._condition = self._condition or threading.Condition(self)
        return self._condition.wait(timeout)

    def notify_all(self) -> None:
        if self._condition:
            self._condition.notify_all()
