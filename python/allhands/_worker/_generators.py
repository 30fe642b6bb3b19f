"""Keeps the forks of a template from drawing equal random numbers.

A generator that an import has made without a seed gets a new one in each fork. An import that has
already drawn from one, or from the system, cannot be shared. Nor can one that keeps a seeded
generator, since the seed may be the time or the id of the process.
"""

import gc
import os
import pickle
import random
import secrets
import sys
import tempfile
from contextlib import ExitStack
from traceback import walk_stack
from typing import Any
from weakref import WeakSet

from allhands._worker import _imports
from allhands._worker._lookup_hooks import hooked

_DRAWS = "it draws random numbers, or seeds a generator"

#: No task sees what these functions draw at an import. The generators of `tempfile` reseed
#: themselves after a fork, and SciPy draws for the examples in its docstrings.
_HARMLESS = {("tempfile", "rng"), ("scipy.stats._distribution_infrastructure", "_generate_example")}


class Generators:
    """Watches imports until `undo` is closed."""

    def __init__(self, undo: ExitStack) -> None:
        self._has_drawn = False
        #: The unseeded generators of `random` by their ids, each with its state after seeding.
        self._of_random: dict[int, tuple[random.Random, object]] = {}
        self._seeded = WeakSet[random.Random]()
        self._global_state = random.getstate()
        #: What NumPy has taken from the system in place of a seed.
        self._entropy: set[int] = set()
        self._sequences: list[Any] = []
        self._bit_generators: list[Any] = []
        self._torch_state: object = None
        self._is_watching = True
        undo.callback(setattr, self, "_is_watching", False)
        self._watch(undo)
        _imports.when_imported("torch", self._note_torch)

    def _watch(self, undo: ExitStack) -> None:
        seed, randbits = random.Random.seed, secrets.randbits

        def watched_seed(generator: random.Random, a: Any = None, version: int = 2) -> None:
            seed(generator, a, version)
            if self._is_watching:
                if a is not None:
                    self._seeded.add(generator)
                elif not _is_harmless():
                    self._of_random[id(generator)] = generator, random.Random.getstate(generator)

        # NumPy calls this in place of a seed, and keeps it from its own import.
        def watched_randbits(k: int) -> int:
            has_drawn, bits = self._has_drawn, randbits(k)
            if self._is_watching:
                self._has_drawn = has_drawn
                if not _is_harmless():
                    self._entropy.add(bits)
            return bits

        for owner, name, stand_in in (
            (random.Random, "seed", watched_seed),
            (secrets, "randbits", watched_randbits),
        ):
            undo.callback(setattr, owner, name, getattr(owner, name))
            setattr(owner, name, stand_in)
        for owner, name in (
            (os, "urandom"),
            (random, "_urandom"),
            (tempfile, "_get_candidate_names"),
        ):
            undo.enter_context(hooked(owner, name, self._note_draw))

    def _note_draw(self, *_: object) -> None:
        self._has_drawn = True

    def find_problem(self) -> str:
        is_unused = (
            not self._has_drawn
            and not self._seeded
            and random.getstate() == self._global_state
            and all(random.Random.getstate(one) == state for one, state in self._of_random.values())
            and self._is_numpy_unused()
            and self._is_torch_unused()
        )
        return "" if is_unused else _DRAWS

    def _is_numpy_unused(self) -> bool:
        module = sys.modules.get("numpy.random.bit_generator")
        if module is None:
            return not self._entropy
        kinds = module.SeedSequence, module.BitGenerator
        objects = [one for one in gc.get_objects() if issubclass(type(one), kinds)]
        sequences = [one for one in objects if isinstance(one, module.SeedSequence)]
        self._sequences = [
            one for one in sequences if type(one.entropy) is int and one.entropy in self._entropy
        ]
        if {one.entropy for one in self._sequences} != self._entropy:
            # A generator is gone, and the numbers that it gave may be left.
            return False
        unseeded = set(map(id, self._sequences))
        self._bit_generators = [one for one in objects if isinstance(one, module.BitGenerator)]
        return all(
            id(one._seed_seq) in unseeded
            and pickle.dumps(one.state) == pickle.dumps(_fresh_state(one))
            for one in self._bit_generators
        )

    def _is_torch_unused(self) -> bool:
        generator = _torch_generator()
        if generator is None:
            return True
        return bool(generator.get_state().tolist() == self._torch_state)

    def _note_torch(self, _: object) -> None:
        if self._is_watching and (generator := _torch_generator()):
            self._torch_state = generator.get_state().tolist()

    def reseed(self) -> None:
        """Call this in each fork. Python itself reseeds the functions of `random`."""
        for generator, _ in self._of_random.values():
            random.Random.seed(generator)
        for sequence in self._sequences:
            sequence.__init__(**sequence.state | {"entropy": None})
        for bit_generator in self._bit_generators:
            bit_generator.state = _fresh_state(bit_generator)
        if generator := _torch_generator():
            generator.seed()


def _is_harmless() -> bool:
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    return any((one.f_globals.get("__name__"), one.f_code.co_name) in _HARMLESS for one in frames)


def _fresh_state(bit_generator: Any) -> object:
    return type(bit_generator)(bit_generator._seed_seq).state


def _torch_generator() -> Any:
    return getattr(sys.modules.get("torch"), "default_generator", None)
