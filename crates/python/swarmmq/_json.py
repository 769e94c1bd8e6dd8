"""Converts between typed values and JSON, and checks them against their annotations.

No error quotes a value, because reasons of dead letters are not encrypted.
"""

from __future__ import annotations

import collections.abc as abc
import dataclasses
import enum
import inspect
import json
import math
import types
import typing
from collections.abc import Callable, Mapping
from datetime import date, datetime
from decimal import Decimal
from typing import Any, Literal, TypeAlias
from uuid import UUID

Converter: TypeAlias = Callable[[Any, bool], Any]
"""With true it makes plain JSON data of a value, and with false the value of such data."""

_AS_TEXT: dict[type, tuple[Callable[[Any], str], Callable[[str], object]]] = {
    datetime: (datetime.isoformat, datetime.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    Decimal: (str, Decimal),
    UUID: (str, UUID),
}
_COLLECTIONS: dict[object, type] = {
    list: list,
    abc.Sequence: list,
    tuple: tuple,
    set: set,
    frozenset: frozenset,
}


class Mismatch(TypeError):
    """A value does not have the type of its annotation."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.path = ""

    def describe(self, whole: str) -> str:
        return f"{self.path.removeprefix('.') or whole} {self.args[0]}"


def encode(convert: Converter, value: object) -> bytes:
    try:
        data = convert(value, True)
    except RecursionError:
        raise Mismatch("is nested too deeply") from None
    return json.dumps(data, separators=(",", ":")).encode()


def decode(convert: Converter, body: bytes) -> Any:
    try:
        return convert(json.loads(body), False)
    except RecursionError:
        raise Mismatch("is nested too deeply") from None
    except ValueError:
        raise Mismatch("is not JSON") from None


def annotation(function: object, name: str) -> object:
    """That of one parameter, or of `return`. The others may name what only a type checker knows."""
    written = getattr(function, "__annotations__", {}).get(name, Any)
    holder = types.SimpleNamespace(__annotations__={name: written})
    original = inspect.unwrap(function) if callable(function) else function
    return typing.get_type_hints(holder, getattr(original, "__globals__", {}))[name]


def converter(kind: Any, begun: dict[object, Converter] | None = None) -> Converter:
    """Raises `TypeError` if JSON cannot carry `kind`. `begun` has the classes that contain it."""
    begun = begun or {}
    origin, parts = typing.get_origin(kind) or kind, typing.get_args(kind)
    if kind in (Any, object):
        return plain
    if kind in (None, types.NoneType, bool, int, float, str):
        return _scalar(kind or types.NoneType)
    if origin is Literal:
        return _literal(parts)
    if origin in (typing.Union, types.UnionType):
        return _union(parts, [converter(part, begun) for part in parts])
    if origin is tuple and parts and parts[-1] is not ...:
        return _tuple([converter(part, begun) for part in parts])
    if origin in _COLLECTIONS:
        return _collection(_COLLECTIONS[origin], converter(parts[0] if parts else Any, begun))
    if origin in (dict, abc.Mapping) and (not parts or parts[0] in (str, Any)):
        return _mapping(converter(parts[1] if parts else Any, begun))
    if kind in _AS_TEXT:
        return _text(kind)
    if isinstance(kind, enum.EnumType):
        return _enum(kind)
    if isinstance(kind, typing.NewType):
        return converter(kind.__supertype__, begun)
    if kind in begun:
        return begun[kind]
    is_class = isinstance(kind, type) and dataclasses.is_dataclass(kind)
    if is_class or typing.is_typeddict(kind) or type(kind).__name__ == "TypeAliasType":
        return _named(kind, begun)
    raise TypeError(f"JSON cannot carry {_name(kind)}")


def plain(value: Any, is_outgoing: bool) -> Any:
    """For a value without an annotation. A tuple becomes a list."""
    if isinstance(value, list | tuple):
        return [_at("[]", plain, item, is_outgoing) for item in value]
    if isinstance(value, dict):
        return _mapping(plain)(value, is_outgoing)
    if isinstance(value, float):
        return _scalar(float)(value, is_outgoing)
    if value is None or isinstance(value, int | str):
        return value
    raise Mismatch(f"is {_name(type(value))}, which is not plain JSON and has no annotation")


def fields(converters: Mapping[str, Converter], required: abc.Set[str]) -> Converter:
    """For an object with fixed names."""

    def convert(value: Any, is_outgoing: bool) -> dict[str, Any]:
        _expect(value, abc.Mapping, "an object")
        if not value.keys() <= converters.keys():
            raise Mismatch("has an unknown name")
        if missing := sorted(required - value.keys()):
            raise Mismatch(f"lacks {', '.join(missing)}")
        given = (name for name in converters if name in value)
        return {name: _at(f".{name}", converters[name], value[name], is_outgoing) for name in given}

    return convert


def _name(kind: object) -> str:
    if kind is types.NoneType:
        return "None"
    return kind.__name__ if isinstance(kind, type) else str(kind)


def _expect(value: object, kind: type | types.UnionType, name: str) -> None:
    if not isinstance(value, kind):
        raise Mismatch(f"is {_name(type(value))}, not {name}")


def _at(step: str, convert: Converter, value: object, is_outgoing: bool) -> Any:
    try:
        return convert(value, is_outgoing)
    except Mismatch as mismatch:
        mismatch.path = step + mismatch.path
        raise


def _build(kind: type, make: Callable[[], object]) -> object:
    try:
        return make()
    except Exception as error:
        raise Mismatch(f"is no valid {_name(kind)}") from error


def _scalar(kind: type) -> Converter:
    def convert(value: Any, _: bool) -> Any:
        if isinstance(value, bool) and kind is not bool:
            raise Mismatch(f"is bool, not {_name(kind)}")
        if kind is float and isinstance(value, int):
            return _build(float, lambda: float(value))
        _expect(value, kind, _name(kind))
        if kind is float and not math.isfinite(value):
            raise Mismatch("is not a finite number")
        return value

    return convert


def _literal(allowed: tuple[object, ...]) -> Converter:
    if not all(it is None or type(it) in (bool, int, str) for it in allowed):
        raise TypeError("JSON cannot carry this Literal")

    def convert(value: Any, _: bool) -> Any:
        if not any(type(value) is type(it) and value == it for it in allowed):
            raise Mismatch(f"is none of {', '.join(map(repr, allowed))}")
        return value

    return convert


def _union(kinds: tuple[object, ...], members: list[Converter]) -> Converter:
    def first(value: Any, is_outgoing: bool) -> tuple[int, Any]:
        problems = []
        for index, member in enumerate(members):
            try:
                return index, member(value, is_outgoing)
            except Mismatch as mismatch:
                problems.append(mismatch)
        # One that has looked inside the value says more.
        inner = next((it for it in problems if it.path), None)
        raise inner or Mismatch(f"fits none of {', '.join(map(_name, kinds))}")

    def convert(value: Any, is_outgoing: bool) -> Any:
        index, converted = first(value, is_outgoing)
        if is_outgoing and (arrives_as := first(converted, False)[0]) != index:
            raise Mismatch(f"would arrive as {_name(kinds[arrives_as])}, which has the same JSON")
        return converted

    return convert


def _tuple(items: list[Converter]) -> Converter:
    def convert(value: Any, is_outgoing: bool) -> Any:
        _expect(value, list | tuple, "a tuple")
        if len(value) != len(items):
            raise Mismatch(f"does not have {len(items)} items")
        converted = [_at(f"[{at}]", item, value[at], is_outgoing) for at, item in enumerate(items)]
        return converted if is_outgoing else tuple(converted)

    return convert


def _collection(kind: type, item: Converter) -> Converter:
    is_set = kind in (set, frozenset)

    def convert(value: Any, is_outgoing: bool) -> Any:
        expected = set | frozenset if is_set and is_outgoing else list | tuple
        _expect(value, expected, f"a {kind.__name__}")
        converted = [_at("[]", item, it, is_outgoing) for it in value]
        if not is_outgoing:
            return _build(kind, lambda: kind(converted))
        return sorted(converted, key=json.dumps) if is_set else converted

    return convert


def _mapping(item: Converter) -> Converter:
    def convert(value: Any, is_outgoing: bool) -> Any:
        _expect(value, abc.Mapping, "a dict")
        if not all(isinstance(key, str) for key in value):
            raise Mismatch("has a key that is not str")
        return {key: _at("[]", item, it, is_outgoing) for key, it in value.items()}

    return convert


def _text(kind: type) -> Converter:
    write, read = _AS_TEXT[kind]

    def convert(value: Any, is_outgoing: bool) -> Any:
        if kind is date and isinstance(value, datetime):
            raise Mismatch("is datetime, not date")
        _expect(value, kind if is_outgoing else str, _name(kind))
        return write(value) if is_outgoing else _build(kind, lambda: read(value))

    return convert


def _enum(kind: Any) -> Converter:
    def convert(value: Any, is_outgoing: bool) -> Any:
        if not is_outgoing:
            return _build(kind, lambda: kind(value))
        _expect(value, kind, _name(kind))
        return plain(value.value, True)

    return convert


def _named(kind: Any, begun: dict[object, Converter]) -> Converter:
    """For a dataclass, a `TypedDict` or an alias, each of which can contain itself."""
    is_class = dataclasses.is_dataclass(kind)

    def convert(value: Any, is_outgoing: bool) -> Any:
        if not is_class:
            return content(value, is_outgoing)
        if not is_outgoing:
            values = content(value, False)
            return _build(kind, lambda: kind(**values))
        if type(value) is not kind:
            raise Mismatch(f"is {_name(type(value))}, not {_name(kind)}")
        return content({name: getattr(value, name) for name in names}, True)

    begun = begun | {kind: convert}
    if not isinstance(kind, type):
        content = converter(kind.__value__, begun)
        return convert
    hints = typing.get_type_hints(kind)
    if is_class:
        given = [it for it in dataclasses.fields(kind) if it.init]
        names = [it.name for it in given]
        required = {it.name for it in given if it.default is it.default_factory}
    else:
        names, required = list(hints), typing.cast(Any, kind).__required_keys__
    content = fields({name: converter(hints[name], begun) for name in names}, required)
    return convert
