"""Tests that subpackages import each other in one direction, and that old pickles still load."""

import ast
import importlib
import json
import pickle
import pickletools
import sys
from pathlib import Path

import pytest
import released

import allhands
from allhands._caching._released_code import code_digests
from allhands._worker import _exceptions

#: A subpackage may import only the subpackages that precede it in this list.
SUBPACKAGES = "_serialize", "_shipping", "_worker", "_submit", "_caching", "_unchanged"

ROOT = Path(allhands.__file__).parent
FILES = {
    ".".join(file.relative_to(ROOT.parent).with_suffix("").parts): file
    for file in ROOT.rglob("*.py")
    if file.stem != "__init__"
}

#: The pickle that release 0.1.0 cached for an instance of a script's `class Point`.
POINT = bytes.fromhex(
    "80059542010000000000008c12616c6c68616e64732e5f7069636b6c696e67948c0e5f636c6173735f6f665f6d61"
    "696e9493948c05506f696e749443fd800595f2000000000000008c17636c6f75647069636b6c652e636c6f756470"
    "69636b6c65948c145f6d616b655f736b656c65746f6e5f636c617373949394288c086275696c74696e73948c0474"
    "7970659493948c05506f696e749468038c066f626a65637494939485947d948c0a5f5f6d6f64756c655f5f948c08"
    "5f5f6d61696e5f5f94738c206630343161313766636235373439343561623931653262393465323861623631944e"
    "7494529468008c0f5f636c6173735f7365747374617465949394680f7d94288c075f5f646f635f5f944e8c0a5f5f"
    "6d6f64756c655f5f94680c8c0d5f5f736c6f746e616d65735f5f945d94757d9486948652302e9486945294298194"
    "7d948c0178944b0173622e"
)


def as_released(kind):
    """The pickles or keys that release 0.1.1 wrote, by running `released.py`."""
    return json.loads(Path(__file__).with_name("released.json").read_text())[kind]


def imports(nodes):
    """Yields the package's modules that `nodes` import, except under `if TYPE_CHECKING`."""
    for node in nodes:
        if isinstance(node, ast.ImportFrom):
            yield from {node.module, *(f"{node.module}.{one.name}" for one in node.names)} & {
                *FILES
            }
        elif not (isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"):
            yield from imports(ast.iter_child_nodes(node))


@pytest.mark.parametrize("subpackage", SUBPACKAGES)
def test_subpackage_imports_no_later_one_not_even_through_a_top_module(subpackage):
    reached = [name for name in FILES if name.split(".")[1] == subpackage]
    later = SUBPACKAGES[SUBPACKAGES.index(subpackage) + 1 :]
    for name in reached:
        imported = set(imports(ast.parse(FILES[name].read_text()).body))
        assert not [one for one in imported if one.split(".")[1] in later], name
        reached += imported.difference(reached)


def test_every_module_has_the_name_of_its_file():
    for name, file in FILES.items():
        module = importlib.import_module(name)
        assert (module.__name__, module.__file__) == (name, str(file))


def test_pickle_can_have_a_released_name_before_the_package_is_imported(program):
    program("""
        import pickle
        said = pickle.loads(b"callhands._output\\nSaid\\n.")
        from allhands._worker._output import Said
        assert said is Said
    """)


def test_pickles_of_releases_load():
    loaded = {
        name: pickle.loads(bytes.fromhex(one)) for name, one in as_released("pickles").items()
    }
    assert loaded["view"] == b"abc"
    assert loaded["enum of the script"].name == "BUY"
    assert loaded["memoized"](3) == loaded["task"].func(2, 3) == 8
    assert loaded["cached function"].func is pow
    assert type(loaded["memory"]) is allhands.Memory
    assert loaded["output"].is_empty()
    assert repr(_exceptions.load(*loaded["exception"])) == "TaskTimeoutError('late')"
    assert vars(pickle.loads(POINT)) == {"x": 1}


def test_pickles_name_the_modules_that_the_previous_release_has():
    def modules(data):
        texts = (text for _, text, _ in pickletools.genops(data) if isinstance(text, str))
        return {text for text in texts if text.startswith("allhands.")}

    for name, data in released.stored().items():
        assert modules(data) == modules(bytes.fromhex(as_released("pickles")[name])) != set(), name


def test_cache_keys_of_the_packages_own_objects_are_those_of_the_previous_release():
    assert released.keys() == as_released("keys")


def test_keys_cover_our_functions_as_they_were_released_even_after_a_rewrite(monkeypatch):
    monkeypatch.setattr(
        allhands.wait, "__code__", (lambda *_: 0).__code__.replace(co_qualname="wait")
    )
    bytecode, metadata = code_digests(allhands.wait)
    expected = {11: "147b23d8ec7bac08", 12: "7c642d2c1d8df4a9", 14: "fd17c74da32557fd"}
    digests = bytecode[:8] + metadata[:8]
    assert digests == expected.get(sys.version_info.minor, digests)
