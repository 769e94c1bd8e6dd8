"""The signature of a job's function: how a call becomes a message, and a message a call."""

from __future__ import annotations

import hashlib
import inspect
import json
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Any, Generic, TypeVar

from . import _json
from ._new_message import NewMessage
from ._worker import DeadLetter
from .errors import InvalidError
from .options import Order, SendOptions

R = TypeVar("R", covariant=True)


class JobCall(NewMessage, Generic[R]):
    """A job's function with its arguments, from `JobFunction.bind`. Its body is a JSON object."""

    __slots__ = ("_definition",)
    _definition: Definition


class Definition:
    """`job_types` has the type of a first parameter for the job: blocking, and for asyncio."""

    def __init__(
        self,
        function: Callable[..., Any],
        address: str,
        order: Order | None,
        job_types: tuple[type, type],
    ) -> None:
        self.function = function
        self.name: str = getattr(function, "__name__", type(function).__name__)
        self.address = address
        self.order = order
        self.is_async = inspect.iscoroutinefunction(function)
        self._job_types = job_types

    def check(self) -> None:
        """Raises `TypeError` for a function that cannot be a job, or `NameError` for an annotation
        that is not defined.
        """
        function = self.function
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{self.name} is a generator, which cannot be a job")
        _ = self._arguments, self._result

    def bind(
        self, arguments: tuple[object, ...], named: Mapping[str, object], options: SendOptions
    ) -> JobCall[Any]:
        """Raises `TypeError` for arguments that do not fit the signature."""
        try:
            values = self._signature.bind(*arguments, **named).arguments
        except TypeError as error:
            raise TypeError(f"{self.name}(): {error}") from None
        try:
            body = _json.encode(self._arguments, values)
        except _json.Mismatch as mismatch:
            raise TypeError(f"{self.name}(): {mismatch.describe('the call')}") from None
        if options.get("unique") and options.get("dedup_key") is None:
            # A call that spells out a default equals one that leaves it out.
            parameters = self._signature.parameters
            given = {
                name: value
                for name, value in json.loads(body).items()
                if values[name] != parameters[name].default
            }
            ordered = json.dumps(given, sort_keys=True).encode()
            options = {**options, "dedup_key": hashlib.sha256(ordered).hexdigest()}
        call: JobCall[Any] = JobCall(self.address, body, **options)
        call._definition = self
        return call

    def call(self, job: object, body: bytes) -> Any:
        """Calls the function. No further attempt could decode what this one cannot."""
        try:
            values = _json.decode(self._arguments, body or b"{}")
        except _json.Mismatch as mismatch:
            why = mismatch.describe("the body")
            raise DeadLetter(f"invalid arguments for {self.name}: {why}") from None
        bound = inspect.BoundArguments(self._signature, values)
        bound.apply_defaults()
        return self.function(*[job] * self._takes_job, *bound.args, **bound.kwargs)

    def encode_result(self, result: object) -> bytes | None:
        """`None` needs no write. A retry for an invalid result would repeat the work in vain."""
        try:
            body = _json.encode(self._result, result)
        except _json.Mismatch as mismatch:
            why = mismatch.describe("the value")
            raise DeadLetter(f"invalid result of {self.name}: {why}") from None
        return None if result is None else body

    def decode_result(self, body: bytes | None) -> Any:
        try:
            return _json.decode(self._result, b"null" if body is None else body)
        except _json.Mismatch as mismatch:
            why = f"invalid result of {self.name}: {mismatch.describe('the value')}"
            raise InvalidError(why, "invalid_argument") from None

    @cached_property
    def _takes_job(self) -> bool:
        first = next(iter(inspect.signature(self.function).parameters.values()), None)
        if first is None:
            return False
        if first.annotation is first.empty:
            return first.name == "job"
        kind, expected = _json.annotation(self.function, first.name), self._job_types[self.is_async]
        if kind in self._job_types and kind is not expected:
            form = "async def" if self.is_async else "def"
            raise TypeError(
                f"{self.name} is declared with `{form}`, so it takes {expected.__name__}"
            )
        return kind is expected

    @cached_property
    def _signature(self) -> inspect.Signature:
        """Without the parameter for the job."""
        parameters = list(inspect.signature(self.function).parameters.values())
        for parameter in parameters:
            if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
                raise TypeError(f"{self.name} has *{parameter.name}; a job needs named parameters")
        return inspect.Signature(parameters[self._takes_job :])

    @cached_property
    def _arguments(self) -> _json.Converter:
        parameters = self._signature.parameters
        required = {name for name, it in parameters.items() if it.default is it.empty}
        return _json.fields({name: self._converter(name) for name in parameters}, required)

    @cached_property
    def _result(self) -> _json.Converter:
        return self._converter("return")

    def _converter(self, name: str) -> _json.Converter:
        try:
            return _json.converter(_json.annotation(self.function, name))
        except TypeError as error:
            raise TypeError(f"{self.name}, annotation of `{name}`: {error}") from None
