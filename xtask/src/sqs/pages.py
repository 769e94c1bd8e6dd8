"""Runs the programs of the pages on SQS with real clients. Usage: pages.py PROGRAM CLIENTS [--long]

A page marks a block with `<!-- file: NAME -->` or `<!-- run: NAME -->`. CLIENTS is the directory
into which mod.rs has installed what Debian lacks.
"""

import json
import os
import pathlib
import re
import subprocess
import sys
import tempfile
import time

import boto3

PROGRAM, CLIENTS = sys.argv[1], pathlib.Path(sys.argv[2])
GUIDES = pathlib.Path(__file__).resolve().parents[3] / "docs/guides"
PACKAGES = os.environ["PYTHONPATH"]
COMMAND_SECONDS_MAX = 600
OUTAGE_SECONDS = 60
# The programs that keep running: each with its queue, its variables and its file of output.
WORKERS = []
SIGNED = {
    "AWS_ENDPOINT_URL_SQS": "https://localhost:9325",
    "AWS_ENDPOINT_URL_SNS": "https://localhost:9325",
    "AWS_ACCESS_KEY_ID": "SHOP1",
    "AWS_SECRET_ACCESS_KEY": "a/secret+of+the+shop",
    **dict.fromkeys(["AWS_CA_BUNDLE", "CURL_CA_BUNDLE", "NODE_EXTRA_CA_CERTS", "SSL_CERT_FILE"], "tls.crt"),
}


def shell(script, variables=None):
    """Returns what the script prints. Output goes to a file: a pipe would wait for its children."""
    with tempfile.TemporaryFile("w+") as output:
        words = ["timeout", str(COMMAND_SECONDS_MAX), "bash", "-euo", "pipefail", "-c", script]
        code = subprocess.call(words, env=os.environ | (variables or {}), stdout=output, stderr=output)
        output.seek(0)
        printed = output.read()
    assert code == 0, f"exit code {code} of\n{script}\n{printed}"
    return printed


def client(variables):
    return boto3.client(
        "sqs",
        endpoint_url=variables["AWS_ENDPOINT_URL_SQS"],
        aws_access_key_id=variables["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=variables["AWS_SECRET_ACCESS_KEY"],
        verify="tls.crt",
    )


def stored(sqs, queue):
    """The number of messages in the queue, in any state."""
    attributes = sqs.get_queue_attributes(QueueUrl=queue, AttributeNames=["All"])["Attributes"]
    return sum(int(attributes[f"ApproximateNumberOfMessages{state}"]) for state in ["", "NotVisible", "Delayed"])


def read_pages():
    """Writes the files of the pages, and returns their scripts by name."""
    scripts = {}
    for page in ["sqs.md", "sns.md", "sandbox.md", "celery.md", "move-from-sqs.md"]:
        for kind, name, code in re.findall(r"<!-- (file|run): (\S+) -->\n```\w+\n(.*?)```", (GUIDES / page).read_text(), re.S):
            if kind == "file":
                pathlib.Path(name).write_text(code)
            else:
                scripts[name] = code
    return scripts


def start_cluster():
    """Starts the local cluster of the page, and a second front end as in production."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "SWARMMQ_")) or name.endswith("CA_BUNDLE")]:
        del os.environ[name]
    os.mkdir("bin")
    os.symlink(PROGRAM, "bin/swarmmq")
    os.environ["PATH"] = f"{os.getcwd()}/bin:{PACKAGES}/bin:{os.environ['PATH']}"
    exported = shell(SCRIPTS.pop("cluster") + "env")
    os.environ.update(re.findall(r"^(AWS_\w+)=(.*)", exported, re.M))
    shell("""swarmmq access add shop --allow use:shop --allow admin:shop --out shop.keyring
        openssl req -x509 -newkey rsa:2048 -nodes -keyout tls.key -out tls.crt -subj /CN=localhost \
            -addext basicConstraints=critical,CA:FALSE \
            -addext subjectAltName=DNS:localhost""")
    keys = pathlib.Path("keys.toml")
    keys.touch(0o600)
    keys.write_text(f'[keys.SHOP1]\nsecret = "{SIGNED["AWS_SECRET_ACCESS_KEY"]}"\nkeyring = "shop.keyring"\nprefix = "shop"\n')


def signed_front_end():
    options = "--listen 127.0.0.1:9325 --credentials keys.toml --certificate tls.crt --certificate-key tls.key"
    process = subprocess.Popen([PROGRAM, "sqs", *options.split()], stdout=subprocess.PIPE)
    assert b"serving" in process.stdout.readline()
    return process


def has_worked(queue, variables, output, times):
    """Waits until a worker has printed its message so often, and deleted it."""
    deadline = time.monotonic() + 120
    while output.read_text().count("two apples\n") < times or stored(client(variables), queue):
        assert time.monotonic() < deadline, f"{queue}: {output.read_text()}"
        time.sleep(0.2)


def works(queue, script, **more):
    """Starts a worker twice, like `sends_receives_and_deletes`, and leaves it running."""
    for variables in [dict(os.environ), SIGNED]:
        output = pathlib.Path(f"output-{len(WORKERS)}")
        with output.open("w") as file:
            subprocess.Popen(["bash", "-ec", script], env=os.environ | variables | more, stdout=file, stderr=file)
        has_worked(queue, variables, output, 1)
        WORKERS.append((queue, variables | more, output))


def sends_receives_and_deletes(queue, script, **more):
    """Once with any credentials, and once with TLS and a signature that is checked."""
    for variables in [dict(os.environ), SIGNED]:
        printed = shell(script, variables | more)
        assert re.search("^two apples$|<Body>two apples<", printed, re.M), printed
        assert stored(client(variables), queue) == 0


def python():
    works("python", "python3 orders.py")


def typescript():
    os.symlink(CLIENTS / "node/node_modules", "node_modules")
    shell("node_modules/.bin/tsc --noEmit --strict --skipLibCheck --module nodenext --types node orders.mts")
    works("typescript", "node orders.mts")


def go():
    debian = {"GO111MODULE": "off", "GOPATH": "/usr/share/gocode", "GOCACHE": f"{CLIENTS}/go", "CGO_ENABLED": "0"}
    shell("/usr/bin/go build -o orders orders.go", debian)
    works("go", "./orders")


def php_with_symfony_messenger():
    os.mkdir("vendor")
    pathlib.Path("vendor/autoload.php").write_text("<?php require 'Symfony/Component/Messenger/Bridge/AmazonSqs/autoload.php';")
    works("php", "php orders.php")


def the_aws_command():
    # Debian's, with its own botocore. It speaks the Query protocol.
    sends_receives_and_deletes("aws", SCRIPTS.pop("aws"), PATH="/usr/bin:/bin", PYTHONPATH="")


def curl():
    sends_receives_and_deletes("curl", SCRIPTS.pop("curl"))


def celery():
    works("celery", SCRIPTS.pop("celery"))


def sns():
    sends_receives_and_deletes("fruit", "python3 publish.py")


def every_worker_continues_after_a_minute_without_nodes_and_a_restart_of_its_front_end():
    global FRONT_END
    shell("for node in 1 2 3; do swarmmq dev kill $node; done")
    time.sleep(OUTAGE_SECONDS)
    shell("swarmmq dev up")
    for times in [2, 3]:
        for queue, variables, _ in WORKERS:
            sends = {
                "celery": "python3 -c 'import tasks; tasks.pack.delay(\"two apples\")'",
                # Its messages have a format of their own.
                "php": "sed '/^while/,$d' orders.php | php",
            }
            send = f"python3 -c 'import boto3; boto3.client(\"sqs\").send_message(QueueUrl=\"{queue}\", MessageBody=\"two apples\")'"
            shell(sends.get(queue, send), variables)
        for worker in WORKERS:
            has_worked(*worker, times)
        FRONT_END.kill()
        FRONT_END.wait()
        shell("kill -9 $(swarmmq dev status --json | jq .sqs.pid); swarmmq dev up")
        FRONT_END = signed_front_end()


def the_sandbox_has_what_its_file_names():
    words = [PROGRAM, "sandbox", "--file", "sqs.toml", "--dir", "sandbox"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as process:
        assert b"serving SQS and SNS on 127.0.0.1:9324" in process.stdout.readline()
        sns, sqs = (boto3.client(name, endpoint_url="http://localhost:9324") for name in ["sns", "sqs"])
        state = {"state": {"DataType": "String", "StringValue": "paid"}}
        sns.publish(TopicArn="arn:aws:sns:us-east-1:000000000000:orders", Message="x", MessageAttributes=state)
        assert sqs.receive_message(QueueUrl="mails", WaitTimeSeconds=20)["Messages"][0]["Body"] == "x"
        for _ in range(2):
            shell("curl -f -H 'Host: sqs:9324' localhost:9324/000000000000/payments.fifo -d Action=PurgeQueue")
        process.terminate()
    assert process.returncode == 0


def a_backlog_moves_in_order():
    # The second front end stands for Amazon.
    old, new = client(SIGNED), client(os.environ)
    colour = {"colour": {"DataType": "String", "StringValue": "red"}}
    for queue, attributes in [("backlog", {}), ("backlog.fifo", {"FifoQueue": "true"})]:
        for sqs in [old, new]:
            sqs.create_queue(QueueName=queue, Attributes=attributes)
        for number in range(12):
            names = {"MessageGroupId": "g", "MessageDeduplicationId": str(number)} if attributes else {}
            old.send_message(QueueUrl=queue, MessageBody=str(number), MessageAttributes=colour, **names)
    for queue, address, arrange in [("backlog", "backlog", sorted), ("backlog.fifo", "-fifo.backlog", list)]:
        shell(f"swarmmq load --from sqs://{queue} --to sqs.{address}", SIGNED)
        assert (stored(old, queue), stored(new, queue)) == (0, 12)
        moved = [json.loads(line) for line in shell(f"swarmmq recv sqs.{address} -n 12 --json 2>/dev/null").splitlines()[:12]]
        assert arrange(int(message["body"]) for message in moved) == list(range(12)), moved
        assert all(message["headers"]["colour"] == "red" for message in moved), moved


def opentofu_applies_plans_no_change_and_destroys():
    def queues():
        return {url.rsplit("/")[-1] for url in client(SIGNED).list_queues().get("QueueUrls", [])}

    tofu, before = f"{CLIENTS}/tofu/env/bin/tofu", queues()
    shell(f"{tofu} init -plugin-dir={CLIENTS}/tofu/env/plugins && {tofu} apply -auto-approve", SIGNED)
    assert queues() - before == {"mails", "payments.fifo", "payments-failed.fifo"}
    assert "shop.-topic.orders" in shell("swarmmq address ls")
    shell(f"{tofu} plan -detailed-exitcode && {tofu} destroy -auto-approve", SIGNED)
    assert queues() == before


CHECKS = [python, typescript, go, php_with_symfony_messenger, the_aws_command, curl, celery, sns, a_backlog_moves_in_order]
CHECKS += [the_sandbox_has_what_its_file_names, every_worker_continues_after_a_minute_without_nodes_and_a_restart_of_its_front_end]
if "--long" in sys.argv:
    CHECKS.append(opentofu_applies_plans_no_change_and_destroys)

subprocess.run("ip link set lo up".split(), check=True)
with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
    os.chdir(directory)
    SCRIPTS = read_pages()
    start_cluster()
    FRONT_END = signed_front_end()
    for check in CHECKS:
        began = time.monotonic()
        check()
        print(f"ok: {check.__name__.replace('_', ' ')} ({time.monotonic() - began:.0f} s)", flush=True)
    assert not SCRIPTS, f"never run: {list(SCRIPTS)}"
    shell("swarmmq dev down")
print(f"{len(CHECKS)} passed, 0 failed")
