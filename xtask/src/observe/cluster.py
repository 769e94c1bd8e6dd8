"""Five local nodes in this network namespace, their faults, and a collector for their spans."""

import http.server
import json
import os
import signal
import subprocess
import threading
import time
import urllib.request
from pathlib import Path

from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

PATIENCE_S = 90


def until(what, condition):
    deadline = time.monotonic() + PATIENCE_S
    while not (result := condition()):
        assert time.monotonic() < deadline, f"not within {PATIENCE_S} s: {what}"
        time.sleep(0.1)
    return result


class Collector(http.server.BaseHTTPRequestHandler):
    spans = []
    status = 200
    response = b""

    def do_POST(self):
        assert (self.path, self.headers["content-type"]) == ("/v1/traces", "application/x-protobuf")
        request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
        self.spans += [span for one in request.resource_spans for scope in one.scope_spans for span in scope.spans]
        self.send_response(self.status)
        self.end_headers()
        self.wfile.write(self.response)

    def log_message(self, *_):
        pass


class Cluster:
    def __init__(self, program, directory, nodes=5):
        self.program, self.directory = program, Path(directory)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        collector = http.server.ThreadingHTTPServer(("127.0.0.1", 4318), Collector)
        threading.Thread(target=collector.serve_forever, daemon=True).start()
        self.run(f"dev up --nodes {nodes} --shards 8")
        self.run("dev down")
        self.processes = {}
        for node in range(1, nodes + 1):
            with open(self.of(node, "config"), "a") as config:
                config.write('[tracing]\nendpoint = "http://127.0.0.1:4318"\n')
            self.start(node)
        self.run("status --wait healthy")

    def start(self, node):
        # The firewall tells the nodes apart by their groups.
        self.processes[node] = self.spawn(f"node --config {self.of(node, 'config')}", group=7000 + node)

    def of(self, node, field):
        return json.loads((self.directory / ".swarmmq/cluster.json").read_text())["nodes"][node - 1][field]

    def run(self, words):
        done = subprocess.run([self.program, *words.split()], cwd=self.directory, capture_output=True, text=True)
        assert done.returncode == 0, f"{words}: {done.stdout}{done.stderr}"
        return done.stdout

    def spawn(self, words, **options):
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        return subprocess.Popen([self.program, *words.split()], cwd=self.directory, **quiet, **options)

    def url(self, node):
        return f"http://{self.of(node, 'admin')}/"

    def get(self, node, path, accept="*/*"):
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        return direct.open(urllib.request.Request(self.url(node) + path, headers={"accept": accept})).read().decode()

    def cut(self, a, b):
        rules = [
            f"meta skgid {7000 + one} th dport {self.of(other, port).split(':')[1]} drop;"
            for one, other in [(a, b), (b, a)]
            for port in ["peer", "gossip"]
        ]
        table = f"table inet cut {{ chain out {{ type filter hook output priority 0; {' '.join(rules)} }}; }}\n"
        subprocess.run(["nft", "-f", "-"], input=table, text=True, check=True)

    def slow_down(self, node):
        """Lets a node run for only a tenth of the time, until the returned event is set."""
        ended = threading.Event()

        def throttle():
            while not ended.wait(0.015):
                os.kill(self.processes[node].pid, signal.SIGSTOP)
                ended.wait(0.13)
                os.kill(self.processes[node].pid, signal.SIGCONT)

        threading.Thread(target=throttle, daemon=True).start()
        return ended
