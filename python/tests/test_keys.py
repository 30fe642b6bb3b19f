"""Tests that values which behave differently never share a cache key, and that keys are stable."""

import collections
import dataclasses
import datetime
import enum
import functools
import math
import pickle
import random
import sqlite3
import types

import numpy as np
import pytest

from allhands._caching import _released_calls
from allhands._caching._keys import Key


def key(value, function=abs):
    made = Key(function, {"x": value})
    return made.inputs, made.code


def released_key(value):
    return _released_calls.Key(abs, {"x": value}, by_code=True, is_source_hashed=False).digest


def defined(text, **given):
    """Runs `text` like a script or notebook cell. Returns the variable `it` that it defines."""
    exec(text, given := {"__name__": "__main__", **given})
    return given["it"]


class Side(enum.Enum):
    BUY = 1
    SELL = 2


class Tagged(np.ndarray):
    pass


class Parent:
    def run(self):
        return 1


class Child(Parent):
    def run(self):
        return 2


@dataclasses.dataclass
class Box:
    content: object


def tagged(tag):
    array = np.zeros(2).view(Tagged)
    array.tag = tag
    return array


def made_class(content):
    class Model:
        def predict(self):
            return content

    return Model()


TRY_TEMPLATE = "def it(x):\n try:\n  x = x.strip()\n{}  return int(x)\n{}"
CATCH = " except ValueError:\n  return 0\n"

#: Factories of values that all behave differently, and so must all have different keys.
LEAVES = [
    *(lambda one=one: one for one in (None, 0, 1, True, 0.0, -0.0, 1.0, "1", b"1", (), Side.BUY)),
    *(lambda t=t: np.zeros(2, t) for t in ("i4", "f4", ">i4", "M8[s]", "m8[s]", "M8[ms]")),
    *(lambda m=m: np.ma.array([1, 2], mask=m) for m in ([0, 1], [1, 0], [0, 0])),
    *(lambda t=t: np.dtype(t) for t in ("i4", "f4")),
    *(lambda t=t: tagged(t) for t in "ab"),
    *(lambda o=o: collections.OrderedDict.fromkeys(o) for o in ("ab", "ba")),
    *(lambda f=f: collections.namedtuple("Row", f)(1, 2) for f in ("a b", "b a")),
    *(lambda n=n: enum.Enum("Kind", n)(1) for n in ("A B", "B A")),
    *(
        lambda text=text: defined(text)
        for text in (
            "it = lambda a: a",
            "it = lambda *a: a",
            "it = lambda **a: a",
            "it = lambda *, a: a",
            TRY_TEMPLATE.format("", CATCH),
            TRY_TEMPLATE.format(CATCH + " else:\n", ""),
            "import math as m\nit = lambda x: m.sqrt(x)",
            "import cmath as m\nit = lambda x: m.sqrt(x)",
            "class A:\n def f(self): return 1\nit = A()",
            "class A:\n def f(self): return 2\nit = A()",
            "class A:\n f = property(lambda self: 3)\nit = A()",
            "class A:\n f = property(lambda self: 4)\nit = A()",
        )
    ),
    lambda: Child().run,
    lambda: super(Child, Child()).run,
]

#: Functions that each wrap a value in a different kind of container.
CONTAINERS = [
    lambda x: [x],
    lambda x: (x, 2),
    lambda x: (2, x),
    lambda x: {"a": x},
    lambda x: {None: x, "a": 2},
    lambda x: collections.defaultdict(int, {Side.BUY: x, Side.SELL: 2}),
    lambda x: collections.OrderedDict({None: x, "a": 2}),
    lambda x: collections.deque([x]),
    lambda x: types.SimpleNamespace(a=x),
    lambda x: functools.partial(print, x),
    lambda x: lambda: x,
    lambda x: lambda a=x: a,
    lambda x: {lambda: x, None},
    lambda x: functools.cache(lambda: [x]),
    lambda x: defined("it = lambda: g", g=x),
    lambda x: defined("def inner(): return g\ndef it(): return inner()", g=x),
    lambda x: defined("class it:\n a = g", g=x),
    lambda x: defined("class A:\n def f(self): return g\nit = A().f", g=x),
    made_class,
    Box,
]


def build(recipe):
    leaf, *holders = recipe
    return functools.reduce(lambda value, at: CONTAINERS[at](value), holders, LEAVES[leaf]())


@pytest.mark.parametrize("seed", range(4))
def test_only_equal_values_share_a_cache_key(seed):
    draw = random.Random(seed)
    recipes = {}
    for _ in range(12):
        holders = [draw.randrange(len(CONTAINERS)) for _ in range(draw.randrange(4))]
        for leaf in range(len(LEAVES)):
            recipe = leaf, *holders
            try:
                digest = key(build(recipe))
            except Exception as error:
                # Hashing may fail, but only with a pickling error.
                assert "pickle" in repr(error).lower(), recipe  # noqa: PT017
                continue
            assert recipes.setdefault(digest, recipe) == recipe
            assert key(build(recipe)) == digest, recipe
    assert len(recipes) > 200


@pytest.mark.nightly
def test_cache_key_of_a_data_frame_covers_its_column_names():
    import pandas as pd

    for wrap in CONTAINERS:
        first, other, again = (key(wrap(pd.DataFrame({name: [1]}))) for name in "aba")
        assert first == again != other


def test_closures_over_unpicklable_values_have_different_cache_keys():
    def reader(connection, settings):
        return lambda: (connection, settings)

    one = sqlite3.connect(":memory:")
    other = sqlite3.connect(":memory:")
    cases = [(one, 1), (other, 1), (one, {"at": one, "n": 1}), (one, {"at": one, "n": 2})]
    assert len({key(reader(*case)) for case in cases * 2}) == len(cases)
    one.close()
    other.close()


#: joblib pickles a dtype with the default protocol, which Python 3.14 has changed. So some expected
#: keys depend on that protocol.
IS_PICKLE_5 = pickle.DEFAULT_PROTOCOL == 5

#: Values, each with a prefix of the key that release 0.1.0 computed for it.
RELEASED = [
    ({"b": [1, 2.5], "a": (None, b"x")}, "ca88296b1ff4502b"),
    ({None, "a"}, "4331c51a0d2f5521"),
    (frozenset({1, 2}), "57bd42cc944f0ae1"),
    (np.arange(6).reshape(2, 3).T, "442f05586a183371" if IS_PICKLE_5 else "57eeabaa8bf48494"),
    (np.dtype("f4"), "7878c3d658a801c5" if IS_PICKLE_5 else "b6bffe6007e2b547"),
    (datetime.date(2020, 1, 2), "c6d88f1703503025"),
    (collections.defaultdict(int, b=1, a=2), "c633b756684fa1fb"),
]


@pytest.mark.parametrize(("value", "digest"), RELEASED)
def test_keys_for_adoption_are_those_of_the_first_release(value, digest):
    assert released_key(value)[:16] == digest


def test_key_for_adoption_of_a_partial_is_that_of_the_first_release():
    # A partial's pickle changes once its `__dict__` is read, as a pool does with those in globals.
    assert released_key(functools.partial(math.pow, 2))[:16] == "a043a4a149e336ea"


def test_cache_key_of_a_lambda_covers_its_attributes_and_module_variables_it_reads():
    settings = types.ModuleType("settings")
    settings.__file__ = "/project/settings.py"
    settings.scale = 1
    function = defined("it = lambda x: x * settings.scale", settings=settings)
    keys = [key(function)]
    settings.scale = 2
    keys.append(key(function))
    function.power = 3
    keys.append(key(function))
    assert len(set(keys)) == 3


def test_cache_key_includes_the_annotations_of_a_local_class():
    text = "import typing\nit = typing.TypedDict('Row', {'x': kind})"
    assert key(defined(text, kind=int)) != key(defined(text, kind=str))


def test_cache_key_of_a_lambda_changes_with_the_state_of_a_global_that_it_uses():
    sampler = defined("it = lambda: rng.random()", rng=random.Random(0))
    first = key(sampler)
    with Key(abs, {"x": sampler}).computing():
        sampler()
    assert key(sampler) != first


def test_cache_key_includes_the_globals_of_a_captured_lambda():
    def digest(power):
        held = defined("it = lambda x: x**power", power=power)
        return key(None, lambda: held(3))

    assert digest(2) == digest(2) != digest(3)
