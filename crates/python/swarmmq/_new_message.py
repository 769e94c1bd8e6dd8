"""A message as a value, for the calls that take several messages or send one later."""

from typing import Unpack

from .options import Data, SendOptions


class NewMessage:
    """The arguments of `Producer.send`: a job of a batch, a callback, or what a schedule sends."""

    __slots__ = ("address", "body", "options")

    def __init__(self, address: str, body: Data, **options: Unpack[SendOptions]) -> None:
        self.address = address
        self.body = body.encode() if isinstance(body, str) else body
        self.options = options

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, NewMessage):
            return NotImplemented
        return (self.address, self.body, self.options) == (other.address, other.body, other.options)

    def __repr__(self) -> str:
        """Has a size instead of the content, so that data to be encrypted stays out of logs."""
        return f"<{type(self).__name__} to {self.address}, {len(self.body)} bytes>"
