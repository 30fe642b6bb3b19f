"""Tests of how many calls a pool with a limit sends ahead."""

from allhands._submit._window import LIMITED_AHEAD_MAX, Window

QUICK_SECONDS = 1e-5


def after_quick_calls():
    window = Window(slots=8, running_max=2, round_trip=0.001)
    window.expect("quick")
    for _ in range(1000):
        window.adapt("quick", QUICK_SECONDS)
    return window


def test_quick_calls_are_sent_ahead():
    assert after_quick_calls().limit == 2 * LIMITED_AHEAD_MAX


def test_another_function_gains_nothing_from_them():
    window = after_quick_calls()
    window.expect("other")
    for _ in range(100):
        window.adapt("quick", QUICK_SECONDS)
    assert window.limit == 2


def test_one_slow_call_ends_that():
    window = after_quick_calls()
    window.adapt("quick", 1.0)
    assert window.limit == 2
