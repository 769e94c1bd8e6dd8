"""Compresses the layers of an OCI layout again. umoci compresses for speed, a tenth worse."""

import gzip
import hashlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

layout = Path(sys.argv[1])


def blob(descriptor):
    return layout / "blobs" / descriptor["digest"].replace(":", "/")


def replace(descriptor, content):
    descriptor.update(digest="sha256:" + hashlib.sha256(content).hexdigest(), size=len(content))
    blob(descriptor).write_bytes(content)


def compress(content):
    command = ["libdeflate-gzip", "-12"] if shutil.which("libdeflate-gzip") else ["gzip", "-9n"]
    return subprocess.run(command, input=content, stdout=subprocess.PIPE, check=True).stdout


index = json.loads((layout / "index.json").read_text())
for entry in index["manifests"]:
    manifest = json.loads(blob(entry).read_text())
    for layer in manifest["layers"]:
        replace(layer, compress(gzip.decompress(blob(layer).read_bytes())))
    replace(entry, json.dumps(manifest).encode())
(layout / "index.json").write_text(json.dumps(index))
