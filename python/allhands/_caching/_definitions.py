"""What a key needs to know of a function, class or module object: its name, origin and members."""

import enum
import sys
from types import FunctionType, GetSetDescriptorType, MemberDescriptorType, ModuleType
from typing import Any

from allhands._caching import _modules
from allhands._caching._modules import LIBRARY_KINDS, Kind
from allhands._serialize import _script

#: The members of a class that Python or a library derives from the others, or fills on demand.
_DERIVED_MEMBERS = frozenset(
    """
    __abstractmethods__ __annotate__ __annotate_func__ __annotations__ __annotations_cache__
    __classdictcell__ __dict__ __firstlineno__ __module__ __orig_bases__ __parameters__
    __signature__ __slotnames__ __slots__ __static_attributes__ __weakref__ _abc_impl
    """.split()  # noqa: SIM905
)

#: The flag of a class that was made by a `class` statement, and that of a compiled one.
_IS_HEAP_TYPE = 1 << 9
_IS_IMMUTABLE_TYPE = 1 << 8


def module_name(namespace: Any, key: str = "__name__") -> str:
    name = namespace.get(key)
    is_script = not isinstance(name, str) or name == "__mp_main__" or name.startswith("__run_")
    return "__main__" if is_script else name


def home_of(module: ModuleType) -> _modules.Module:
    name = module_name(_script.attributes(module))
    home = _modules.find(name)
    is_registered = sys.modules.get(name) is module or "." in name
    return home if is_registered else _modules.Module(name, Kind.MISSING)


def _qualified_name(definition: Any) -> str:
    # A decorator gives its wrapper the name of another function.
    is_function = type(definition) is FunctionType
    return str(definition.__code__.co_qualname if is_function else definition.__qualname__)


def full_name(definition: Any) -> str:
    if type(definition) is FunctionType:
        module = module_name(definition.__globals__)
    else:
        module = module_name(vars(definition), "__module__")
    name = _qualified_name(definition)
    return name if module == "__main__" else f"{module}.{name}"


def is_named(definition: Any) -> bool:
    """Whether a function or class can be recognized by its name after an edit."""
    if type(definition) is FunctionType:
        return "<" not in definition.__code__.co_qualname
    return _script.qualified_name(definition) is not None or _script.is_importable(definition)


def is_of_library(definition: Any) -> bool:
    """Whether a function or class is described by its name and its package's version."""
    module = getattr(definition, "__module__", None)
    if not isinstance(module, str):
        return False
    if type(definition) is not FunctionType:
        flags = definition.__flags__
        if not flags & _IS_HEAP_TYPE or flags & _IS_IMMUTABLE_TYPE:
            return True
    elif _modules.find(module_name(definition.__globals__)).kind not in LIBRARY_KINDS:
        return False
    return _modules.find(module).kind in LIBRARY_KINDS and _script.is_importable(definition)


def all_globals(namespace: dict[str, Any]) -> list[str]:
    # pytest adds globals that start with "@".
    return sorted(name for name in list(namespace) if not str(name).startswith(("__", "@")))


def members_of(cls: Any) -> list[tuple[str, object]]:
    """The attributes of a class, without those that its copy in a task would have otherwise."""
    members = {
        name: value
        for name, value in list(vars(cls).items())
        if name not in _DERIVED_MEMBERS
        if type(value) not in (MemberDescriptorType, GetSetDescriptorType)
        if not name.startswith("__pydantic_") or name == "__pydantic_fields__"
    }

    # A dataclass writes the addresses of its defaults there.
    if "__dataclass_fields__" in members:
        members.pop("__doc__", None)

    if issubclass(cls, enum.Enum):
        members = {
            name: value
            for name, value in members.items()
            if name not in cls.__members__
            if name == "_missing_" or not _is_reserved_by_enum(name)
            if name not in ("__new__", "__doc__", "__new_member__")
        }
        members[""] = [
            (name, one._value_, {key: it for key, it in vars(one).items() if key[:1] != "_"})
            for name, one in cls.__members__.items()
        ]
    return sorted(members.items(), key=lambda member: member[0])


def _is_reserved_by_enum(name: str) -> bool:
    return name[:1] == name[-1:] == "_" and name[:2] != "__"
