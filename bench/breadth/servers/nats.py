"""Three NATS servers with JetStream, without TLS."""

from contextlib import ExitStack

from processes import Child, free_ports
from servers import PEERS, Servers, data_directory

_NODES = 3
_CONFIGURATION = """\
server_name: n{port}
listen: 127.0.0.1:{port}
max_payload: 2MB
jetstream {{ store_dir: "{directory}/{port}", sync_interval: "{sync_interval}" }}
cluster {{ name: breadth, listen: "127.0.0.1:{route_port}", routes: [{routes}] }}
"""


def start(stack: ExitStack, sync_interval: str) -> Servers:
    directory, ports = data_directory(stack), free_ports(2 * _NODES)
    client_ports, route_ports = ports[:_NODES], ports[_NODES:]
    routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in route_ports)
    pids = []
    for port, route_port in zip(client_ports, route_ports, strict=True):
        file = directory / f"{port}.conf"
        file.write_text(
            _CONFIGURATION.format(
                port=port,
                directory=directory,
                sync_interval=sync_interval,
                route_port=route_port,
                routes=routes,
            )
        )
        server = Child(stack, [PEERS / "nats-server", "-c", file], {})
        server.wait_for_port(port)
        pids.append(server.process.pid)
    return Servers(pids, {"BREADTH_BROKER": f"nats://127.0.0.1:{client_ports[0]}"})
