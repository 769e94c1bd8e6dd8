"""Exceptions. Each one is either a `FailedError` or an `UnknownOutcomeError`, never both."""


class Error(Exception):
    """Base of all errors. Its arguments are the text and the code."""

    # No `__init__`: see `src/error.rs`.

    @property
    def code(self) -> str:
        """The reason for programs, such as `no_such_address`."""
        return str(self.args[1])

    def __str__(self) -> str:
        return str(self.args[0])


class UnknownOutcomeError(Error):
    """The request was sent and got no response, so it may have taken effect.

    Sending a message again creates a second message, unless both have the same `dedup_key`.
    """


class FailedError(Error):
    """The call changed nothing, and never will. Trying again cannot double anything."""


class ConfigurationError(FailedError):
    """The URL, a variable, the keyring or a certificate is unusable. Trying again does not help."""


class UnreachableError(FailedError):
    """No server responded within `connect_timeout`."""


class InvalidError(FailedError, ValueError):
    """A name, a size or another argument is invalid. Nothing was sent."""


class LeaseLostError(FailedError):
    """The lease had ended, so nothing was settled. Another consumer has or had the message."""


class JobFailedError(FailedError):
    """The job is dead, cancelled or expired, so it has no result. Or a batch has failed."""


class RecordGoneError(FailedError):
    """The job has ended, and its record has expired or was never kept."""


class NoSuchJobError(FailedError):
    """The cluster knows no such job, batch or schedule."""


class UndecryptableError(FailedError):
    """A message cannot be decrypted. Its consumer settles it as the option `undecryptable` says."""


class ClosedError(FailedError):
    """This program has closed the client, the producer or the consumer."""


class ForkError(FailedError):
    """The object belongs to the parent process. Call `connect` again after a fork."""
