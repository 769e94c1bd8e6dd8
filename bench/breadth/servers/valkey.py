"""One Valkey without TLS, whose log is never rewritten, so that no fork slows it down."""

from contextlib import ExitStack

from processes import Child, free_ports
from servers import PEERS, Servers, data_directory


def start(stack: ExitStack, appendfsync: str) -> Servers:
    [port] = free_ports(1)
    settings = {
        "bind": "127.0.0.1",
        "port": str(port),
        "dir": str(data_directory(stack)),
        "save": "",
        "appendonly": "yes",
        "appendfsync": appendfsync,
        "auto-aof-rewrite-percentage": "0",
        "maxmemory-policy": "noeviction",
    }
    options = [word for name, value in settings.items() for word in (f"--{name}", value)]
    server = Child(stack, [PEERS / "valkey/bin/valkey-server", *options], {})
    server.wait_for_port(port)
    variables = {"BREADTH_PORT": str(port), "BREADTH_PACKAGE": str(PEERS / "bullmq/package.json")}
    return Servers([server.process.pid], variables)
