"""Makes the wheel `swarmmq-server`, which puts the binary `swarmmq` on the PATH.

    python3 wheel.py PROGRAM VERSION DIRECTORY [PLATFORM]

Needs nothing but Python's standard library. Source: the binary distribution format, packaging.python.org.
"""

import base64
import hashlib
import os
import platform
import sys
import zipfile

program, version, directory, *named = sys.argv[1:]
tag = "py3-none-" + (named[0] if named else "manylinux_2_34_" + platform.machine())
name = "swarmmq_server-" + version
metadata = f"""Metadata-Version: 2.1
Name: swarmmq-server
Version: {version}
Summary: Replicated message queue, encrypted from producer to consumer: the program
License: Apache-2.0
"""
wheel = f"Wheel-Version: 1.0\nGenerator: swarmmq\nRoot-Is-Purelib: false\nTag: {tag}\n"
with open(program, "rb") as file:
    content = file.read()
files = [
    (name + ".data/scripts/swarmmq", content, 0o755),
    (name + ".dist-info/METADATA", metadata.encode(), 0o644),
    (name + ".dist-info/WHEEL", wheel.encode(), 0o644),
]
record = ""
for path, data, _ in files:
    digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=").decode()
    record += f"{path},sha256={digest},{len(data)}\n"
record += name + ".dist-info/RECORD,,\n"
files.append((name + ".dist-info/RECORD", record.encode(), 0o644))
target = os.path.join(directory, f"{name}-{tag}.whl")
with zipfile.ZipFile(target, "w", zipfile.ZIP_DEFLATED) as archive:
    for path, data, mode in files:
        # A fixed time makes equal wheels of equal programs.
        entry = zipfile.ZipInfo(path, (2020, 1, 1, 0, 0, 0))
        entry.external_attr = (0o100000 | mode) << 16
        entry.compress_type = zipfile.ZIP_DEFLATED
        archive.writestr(entry, data)
print(target)
