"""A cluster of RabbitMQ without TLS. A quorum queue has a replica on each node."""

import os
from contextlib import ExitStack

from processes import Child, free_ports
from servers import PEERS, Servers, data_directory

_BINARIES = PEERS / "rabbitmq/bin"
# By default idle schedulers spin, which would count as work and take the CPU from the client.
_ERLANG_FLAGS = (
    "+sbwt none +sbwtdcpu none +sbwtdio none -kernel inet_dist_use_interface {127,0,0,1}"
)
_CONFIGURATION = """\
listeners.tcp.default = 127.0.0.1:{port}
log.console = true
log.console.level = error
log.file = false
deprecated_features.permit.transient_nonexcl_queues = true
cluster_formation.peer_discovery_backend = classic_config
"""


def start(stack: ExitStack, nodes: int) -> Servers:
    directory = data_directory(stack)
    epmd_port, *ports = free_ports(1 + 2 * nodes)
    shared = {
        "PATH": f"{_BINARIES}:{os.defpath}",
        "HOME": str(directory),
        "LANG": "C.UTF-8",
        "ERL_AFLAGS": _ERLANG_FLAGS,
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "ERL_EPMD_PORT": str(epmd_port),
        # The script then replaces itself with Erlang.
        "RUNNING_UNDER_SYSTEMD": "true",
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        "RABBITMQ_MNESIA_BASE": str(directory / "data"),
        "RABBITMQ_LOG_BASE": str(directory / "log"),
    }
    Child(stack, [_BINARIES / "epmd"], shared).wait_for_port(epmd_port)
    pids, members = [], ""
    for number, port in enumerate(ports[:nodes], 1):
        name, file = f"n{number}@localhost", directory / f"n{number}.conf"
        # Each node knows only those that run already, so it waits for none.
        members += f"cluster_formation.classic_config.nodes.{number} = {name}\n"
        file.write_text(_CONFIGURATION.format(port=port) + members)
        own = {
            "RABBITMQ_NODENAME": name,
            "RABBITMQ_DIST_PORT": str(ports[-number]),
            "RABBITMQ_CONFIG_FILE": str(file),
        }
        server = Child(stack, [_BINARIES / "rabbitmq-server"], shared | own)
        server.wait_for_port(port)
        pids.append(server.process.pid)
    return Servers(pids, {"BREADTH_BROKER": f"amqp://127.0.0.1:{ports[0]}//"})
