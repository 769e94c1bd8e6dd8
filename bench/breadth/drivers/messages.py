"""The messages of a load, for the Python package."""

from collections.abc import Iterator

from load import KEY_FOR_EACH, Load

from swarmmq.options import SendOptions


def messages(load: Load) -> Iterator[tuple[str, SendOptions]]:
    """Yields the address and the options of each."""
    shared: SendOptions = {}
    if load.delay_ms:
        shared["delay"] = load.delay_ms / 1e3
    if load.names == "replace":
        shared["replace"] = True
    if load.work in ("result", "typed"):
        shared["keep"] = "1d"
    for number in range(load.count):
        options = shared.copy()
        if load.keys:
            options["key"] = str(number if load.keys == KEY_FOR_EACH else number % load.keys)
        if load.names != "none":
            options["dedup_key"] = str(number)
        yield load.address_of(number), options
