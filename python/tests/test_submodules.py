"""Tests that a pickled function includes the same submodules as with plain cloudpickle."""

import concurrent.futures.thread
import xml.dom.minidom

from cloudpickle.cloudpickle import _find_imported_submodules

from allhands._serialize._cloudpickle import submodules


def test_function_brings_the_submodules_that_it_names():
    code = (lambda: (xml.dom.minidom, concurrent.futures)).__code__
    used = [xml, concurrent, 1]
    assert set(submodules(code, used)) == {xml.dom, xml.dom.minidom, concurrent.futures}
    assert set(submodules(code, used)) == set(_find_imported_submodules(code, used))
