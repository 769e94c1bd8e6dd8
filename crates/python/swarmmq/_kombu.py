"""Gives Kombu the scheme `swarmmq://`.

Kombu has no entry point for transports. It loads those for serializers at its start, so this module
is one of them, without an encoder or a decoder.
"""

from kombu.transport import TRANSPORT_ALIASES

TRANSPORT_ALIASES.setdefault("swarmmq", "swarmmq.celery:Transport")

NO_SERIALIZER = (None, None, "application/x-swarmmq")
