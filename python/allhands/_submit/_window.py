"""Decides how many of a pool's calls are with the cluster. It has no thread, lock or clock.

An autoscaler sees only the calls that have reached the cluster. So while calls keep waiting in the
pool, more and more are sent as *spare* calls, by the rule of `client/src/parallel/growth.rs`.
"""

import math

from allhands import _native
from allhands._native import GROWTH_CHECK_SECONDS

#: How much work is queued per slot, in addition to one network round trip, to keep slots busy.
AHEAD_SECONDS = 0.01
#: Bounds on the calls sent ahead per slot. Such calls count as running, and cannot be cancelled.
AHEAD_MIN = 2
AHEAD_MAX = 128

#: If a pool limits its calls, this many quick ones let each of its slots have another sent ahead.
PROOF_CALLS = 4
#: This many hide a round trip to a near cluster. If they turn out slow, a shutdown waits for them.
LIMITED_AHEAD_MAX = 16

#: Above this round-trip time, extra calls are kept in flight to hide the latency.
HIGH_LATENCY_SECONDS = 0.005

#: The limit on the arguments of spare calls. Stored arrays count with a fraction of their size.
SPARE_BYTES_MAX = 64 << 20
STORED_WEIGHT_DIVISOR = 16


class Window:
    """`running_max`: the pool's own limit on the calls that run at once, if it has one."""

    def __init__(self, slots: int, running_max: int | None, round_trip: float) -> None:
        self.running_max = running_max
        self.round_trip = round_trip
        self.is_far = round_trip > HIGH_LATENCY_SECONDS
        #: False if the program gets no futures, and so cannot cancel a call that waits.
        self.is_cancellable = True
        #: How many calls may be sent, and how many spare ones on top of those.
        self.limit = self.spare_limit = 0
        self.growth_check_at = self.last_ended_at = 0.0
        self._ahead = AHEAD_MIN
        #: With a concurrency limit: how many calls may be in flight for each call that may run.
        self._in_flight = 1.0
        #: The function whose calls are being sent, and how many of them in a row have been quick.
        self._function = ""
        self._quick_calls = 0
        self.resize(slots)

    def resize(self, slots: int) -> None:
        self.slots = slots
        useful = max(slots, 1) * self._ahead
        # The cluster enforces `running_max`, so quick calls may wait there. Only the calls of a
        # single process must start in their order.
        is_quick = self._ahead > AHEAD_MIN and self.running_max != 1 and not self.is_far
        waiting = self._ahead if is_quick else 1

        # A call that is sent cannot be cancelled, so calls like it must have proved quick just now.
        if self.is_cancellable:
            waiting = min(waiting, self._quick_calls // PROOF_CALLS, LIMITED_AHEAD_MAX)
        self.limit = min(useful, int((self.running_max or useful) * max(self._in_flight, waiting)))

    def expect(self, function: str) -> None:
        """Note the function of the next call, or "" if all calls have ended."""
        if function != self._function:
            self._function = function
            self._quick_calls = 0
            self.resize(self.slots)

    def adapt(self, function: str, seconds: float) -> None:
        """Adjust how many calls are sent ahead, given that one call has taken `seconds`."""
        if function == self._function:
            self._quick_calls = self._quick_calls + 1 if seconds < AHEAD_SECONDS else 0

        trips = self.round_trip / seconds if self.is_far else 0
        wanted = int(AHEAD_SECONDS / seconds) + (trips > 0.1) * (2 + int(1.5 * trips))
        self._ahead = max(min(wanted, self._ahead + 1, AHEAD_MAX), AHEAD_MIN)
        if self.running_max not in (None, 1):
            self._in_flight = 1 + min(1.5 * trips, self._in_flight)
        self.resize(self.slots)

    def in_flight_factor(self, unfinished: int) -> float:
        """Return the factor by which unfinished calls exceed the number needed on a fast network.

        On a slow network, extra calls are sent to keep workers busy: 2 means twice as many calls.
        The factor is never below 1.
        """
        usual = AHEAD_MIN * max(min(self.running_max or self.slots, self.slots), 1)
        return max(unfinished / usual, 1) if self.is_far else 1

    def postpone_growth(self, now: float) -> None:
        self.growth_check_at = now + GROWTH_CHECK_SECONDS

    def grow(self, now: float, *, may_send_early: bool, follows_slots: bool) -> None:
        """Raise the limit on spare calls, since calls have waited until `growth_check_at`."""
        self.postpone_growth(now)
        # With quick calls, this process is the bottleneck, so more workers would not help.
        is_quick = self._ahead > AHEAD_MIN and now - self.last_ended_at < GROWTH_CHECK_SECONDS
        is_useful = may_send_early and not is_quick
        self.spare_limit = _native.next_spare_slots(self.spare_limit) if is_useful else 0
        if follows_slots:
            self.spare_limit = min(self.spare_limit, _native.spare_slots_max(self.slots))

    def has_room_for_spare(self, futures: int, spare_calls: int, spare_bytes: int) -> bool:
        """`futures` counts all that were sent. One of joblib's has several calls."""
        is_within_limits = spare_calls < self.spare_limit and spare_bytes < SPARE_BYTES_MAX
        return is_within_limits and futures < (self.running_max or math.inf)
