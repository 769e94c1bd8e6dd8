"""A bucket of S3 in memory, on loopback, with the strictness that the arguments choose.

It prints its port, and appends the method and path of each request to the file `requests`.
"""

import argparse
import base64
import hashlib
import re
import ssl
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs

parser = argparse.ArgumentParser()
parser.add_argument("--locked", action="store_true", help="demand checksums, as Object Lock does")
parser.add_argument("--no-checksums", action="store_true", help="refuse writes with a checksum")
parser.add_argument("--conditions", choices=["obey", "ignore", "refuse"], default="obey")
parser.add_argument("--rate", type=float, default=float("inf"), help="bytes per second")
parser.add_argument("--tls12", nargs=3, metavar=("CERTIFICATE", "KEY", "SUITE"))
options = parser.parse_args()

ROOT = "/bucket/"
PIECE_BYTES = 4096
files: dict[str, bytes] = {}


class Bucket(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def log_message(self, format: str, *args: object) -> None:
        with open("requests", "a") as log:
            print(self.command, self.path, file=log)

    def respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.send_header("Last-Modified", self.date_time_string())
        self.end_headers()
        if self.command == "HEAD":
            return
        for start in range(0, len(body), PIECE_BYTES):
            self.wfile.write(body[start : start + PIECE_BYTES])
            time.sleep(PIECE_BYTES / options.rate)

    def body(self) -> bytes:
        length = int(self.headers.get("Content-Length", 0))
        pieces = []
        for start in range(0, length, PIECE_BYTES):
            pieces.append(self.rfile.read(min(PIECE_BYTES, length - start)))
            time.sleep(PIECE_BYTES / options.rate)
        return b"".join(pieces)

    def do_PUT(self) -> None:
        body = self.body()
        checksum = self.headers.get("x-amz-checksum-sha256")
        is_right = checksum == base64.b64encode(hashlib.sha256(body).digest()).decode()
        has_condition = "If-None-Match" in self.headers
        if (options.locked and not is_right) or (options.no_checksums and checksum):
            self.respond(400, b"<Error><Code>InvalidRequest</Code></Error>")
        elif has_condition and options.conditions == "refuse":
            self.respond(501, b"<Error><Code>NotImplemented</Code></Error>")
        elif has_condition and options.conditions == "obey" and self.path in files:
            self.respond(412)
        else:
            files[self.path] = body
            self.respond(200)

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        if query:
            self.respond(200, listing(parse_qs(query)["prefix"][0]))
        elif path in files:
            self.respond(200, files[path])
        else:
            self.respond(404)

    do_HEAD = do_GET

    def do_POST(self) -> None:
        keys = re.findall("<Key>(.*?)</Key>", self.body().decode())
        for key in keys:
            files.pop(ROOT + key, None)
        rows = "".join(f"<Deleted><Key>{key}</Key></Deleted>" for key in keys)
        self.respond(200, f"<DeleteResult>{rows}</DeleteResult>".encode())


def listing(prefix: str) -> bytes:
    rows = "".join(
        f"<Contents><Key>{path.removeprefix(ROOT)}</Key><Size>{len(content)}</Size>"
        "<LastModified>2027-01-01T00:00:00Z</LastModified></Contents>"
        for path, content in sorted(files.items())
        if path.startswith(ROOT + prefix)
    )
    return f"<ListBucketResult>{rows}</ListBucketResult>".encode()


server = ThreadingHTTPServer(("127.0.0.1", 0), Bucket)
if options.tls12:
    certificate, private_key, suite = options.tls12
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.maximum_version = ssl.TLSVersion.TLSv1_2
    context.set_ciphers(suite)
    context.load_cert_chain(certificate, private_key)
    server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
server.serve_forever()
