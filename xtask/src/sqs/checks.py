"""Checks of the SQS front end on three real nodes. Usage: checks.py PROGRAM [--short | --long]"""

import collections
import concurrent.futures
import json
import os
import pathlib
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

import boto3
import botocore.auth
import botocore.config
import botocore.exceptions

PROGRAM, HERE = sys.argv[1], pathlib.Path(__file__).parent
PACKAGES = pathlib.Path(os.environ["PYTHONPATH"])
OPEN = "http://localhost:9324"
os.environ.update(
    AWS_ACCESS_KEY_ID="any",
    AWS_SECRET_ACCESS_KEY="any",
    AWS_DEFAULT_REGION="us-east-1",
    AWS_ENDPOINT_URL_SQS=OPEN,
    AWS_ENDPOINT_URL_SNS=OPEN,
    PROGRAM=PROGRAM,
    PYTHONPATH=f"{PACKAGES}:{HERE}",
    PYTHONDONTWRITEBYTECODE="1",
)


def swarmmq(line):
    return subprocess.run([PROGRAM, *line.split()], check=True, stdout=subprocess.PIPE, text=True).stdout


def front_end(port, options="--any-credentials", **more):
    words = [PROGRAM, "sqs", "--listen", f"127.0.0.1:{port}", "--account", "123456789012"]
    process = subprocess.Popen(words + options.split(), stdout=subprocess.PIPE, **more)
    assert b"serving" in process.stdout.readline()
    return process


def client(endpoint=OPEN, service="sqs", **more):
    config = botocore.config.Config(retries={"total_max_attempts": 1})
    return boto3.Session().client(service, endpoint_url=endpoint, config=config, **more)


def refusal(call, **parameters):
    try:
        call(**parameters)
    except botocore.exceptions.ClientError as error:
        return error.response["Error"]["Code"], error.response["ResponseMetadata"]["HTTPStatusCode"]
    raise AssertionError("it was accepted")


def until(what, condition, seconds=60):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, f"never: {what}"
        time.sleep(0.05)


def receive(sqs, url, **more):
    return sqs.receive_message(QueueUrl=url, **more).get("Messages", [])


def attribute(sqs, url, name):
    return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=[name])["Attributes"][name]


def native_clients_see_the_same_messages():
    sqs = client()
    url = sqs.create_queue(QueueName="mixed")["QueueUrl"]
    colour = {"colour": {"DataType": "String", "StringValue": "red"}}
    sqs.send_message(QueueUrl=url, MessageBody="one", MessageAttributes=colour)
    seen = json.loads(swarmmq("recv sqs.mixed -n 1 --json").splitlines()[0])
    assert seen["body"] == "one" and "red" in json.dumps(seen["headers"]), seen
    swarmmq("send sqs.mixed two --header colour=red")
    [message] = receive(sqs, url, MessageAttributeNames=["All"])
    assert (message["Body"], message["MessageAttributes"]) == ("two", colour)
    swarmmq("address rm sqs.mixed --yes")
    assert refusal(sqs.send_message, QueueUrl=url, MessageBody="x")[0].endswith("NonExistentQueue")
    assert "sqs.mixed" not in swarmmq("address ls")
    swarmmq("send sqs.-fifo.early x")
    assert refusal(sqs.create_queue, QueueName="early.fifo", Attributes={"FifoQueue": "true"})[1] == 400
    assert refusal(sqs.receive_message, QueueUrl="early.fifo")[1] == 400


def signatures_and_tls_keep_tenants_apart():
    swarmmq("certs init --out ca")
    swarmmq("certs issue --ca ca --node 9 --hosts localhost --out tls")
    keys = pathlib.Path("keys.toml")
    keys.touch(0o600)
    for name in ["ann", "bob"]:
        swarmmq(f"access add {name} --allow use:{name} --allow admin:{name} --out {name}.keyring")
        entry = f'[keys.{name}]\nsecret = "{name * 8}"\nkeyring = "{name}.keyring"\nprefix = "{name}"\n'
        keys.write_text(keys.read_text() + entry)
    front_end(9325, "--credentials keys.toml --certificate tls/node-9.pem --certificate-key tls/node-9.key")

    def as_key(key, secret):
        return client("https://localhost:9325", verify="ca/ca.pem", aws_access_key_id=key, aws_secret_access_key=secret)

    ann, bob = as_key("ann", "ann" * 8), as_key("bob", "bob" * 8)
    url = ann.create_queue(QueueName="same")["QueueUrl"]
    assert url == bob.create_queue(QueueName="same")["QueueUrl"]
    ann.send_message(QueueUrl=url, MessageBody="private")
    assert not receive(bob, url)
    private = receive(ann, url, AttributeNames=["SenderId"])[0]
    handle = private["ReceiptHandle"]
    assert private["Attributes"]["SenderId"] == "ann"
    assert refusal(bob.delete_message, QueueUrl=url, ReceiptHandle=handle)[0] == "ReceiptHandleIsInvalid"
    assert refusal(as_key("ann", "bob" * 8).list_queues) == ("SignatureDoesNotMatch", 403)
    assert refusal(as_key("eve", "eve" * 8).list_queues) == ("InvalidClientTokenId", 403)
    changed = as_key("ann", "ann" * 8)
    changed.meta.events.register("before-send", lambda request, **_: setattr(request, "body", request.body.replace(b"yes", b"not")))
    assert refusal(changed.send_message, QueueUrl=url, MessageBody="yes")[0] == "SignatureDoesNotMatch"
    now = botocore.auth.get_current_datetime
    botocore.auth.get_current_datetime = lambda: now().replace(year=2024)
    assert refusal(ann.list_queues)[0] == "SignatureDoesNotMatch"
    botocore.auth.get_current_datetime = now
    curl = "curl -s --cacert ca/ca.pem https://localhost:9325/?Action=ListQueues&QueueNamePrefix=s"
    assert b"MissingAuthenticationToken" in subprocess.check_output(curl.split())
    signed = f"{curl} --aws-sigv4 aws:amz:eu-west-1:sqs --user ann:{'ann' * 8}"
    assert url.encode() in subprocess.check_output(signed.split())
    for header in ["Origin: http://a.example", "Sec-Fetch-Site: cross-site", "Host: a.example"]:
        assert b"AccessDenied" in subprocess.check_output(["curl", "-s", "-H", header, OPEN])


def teams_meet_through_a_topic_and_a_group():
    keys = pathlib.Path("teams.toml")
    keys.touch(0o600)
    for name in ["sales", "web"]:
        swarmmq(f"access add {name} --allow use:{name} --allow admin:{name} --out {name}.keyring")
        entry = f'[keys.{name}]\nsecret = "{name * 8}"\nkeyring = "{name}.keyring"\nprefix = "{name}"\n'
        keys.write_text(keys.read_text() + entry)
    keys.write_text(keys.read_text() + 'queues = ["paid=sales.paid@web"]\n')
    process = front_end(9340, "--credentials teams.toml")

    def as_team(name, service):
        return client("http://localhost:9340", service, aws_access_key_id=name, aws_secret_access_key=name * 8)

    sales, web = as_team("sales", "sns"), as_team("web", "sqs")
    topic = sales.create_topic(Name="sold")["TopicArn"]
    arn = attribute(web, web.create_queue(QueueName="mails")["QueueUrl"], "QueueArn")
    subscription = dict(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": "true"})
    assert refusal(sales.subscribe, **subscription) == ("AuthorizationError", 403)
    swarmmq("access allow sales publish:web.mails")
    sales.subscribe(**subscription)
    sales.publish(TopicArn=topic, Message="one")
    assert receive(web, "mails", WaitTimeSeconds=20)[0]["Body"] == "one"

    swarmmq("group create sales.paid default")
    swarmmq("access allow web use:sales.paid@web")
    url = web.create_queue(QueueName="paid")["QueueUrl"]
    swarmmq("send sales.paid two")
    assert receive(web, url, WaitTimeSeconds=20)[0]["Body"] == "two"
    assert refusal(web.purge_queue, QueueUrl=url)[1] == 403
    process.terminate()
    process.wait()


def forged_uploads_stop_only_large_requests_of_their_tenant():
    front_end(9329, "--credentials keys.toml")
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    claim = f"Credential=ann/{now[:8]}/r/sqs/aws4_request,SignedHeaders=host,Signature=00"
    head = f"POST / HTTP/1.1\r\nAuthorization: AWS4-HMAC-SHA256 {claim}\r\nX-Amz-Date: {now}\r\n"
    callers, held = [], 0
    for count, size in [(10, 6 << 20), (450, 10_000)]:
        for _ in range(count):
            callers.append(socket.create_connection(("127.0.0.1", 9329)))
            callers[-1].sendall(f"{head}Content-Length: {size + 1}\r\n\r\n".encode() + b"x" * size)
        held += count * size
        metrics = "curl -s localhost:9329/metrics".split()
        until("it holds them", lambda: f"request_bytes {held}" in subprocess.check_output(metrics, text=True))
    assert held > 64 << 20
    ann, bob = (client("http://localhost:9329", aws_access_key_id=key, aws_secret_access_key=key * 8) for key in ["ann", "bob"])
    assert refusal(ann.send_message, QueueUrl="same", MessageBody="x" * 30_000)[1] == 503
    ann.send_message(QueueUrl="same", MessageBody="x" * 1000)
    bob.send_message(QueueUrl="same", MessageBody="x" * 1_000_000)


def a_disabled_tenant_is_refused_and_stops_no_other():
    def of(key, port):
        return client(f"http://localhost:{port}", aws_access_key_id=key, aws_secret_access_key=key * 8)

    def status(sqs):
        try:
            return sqs.list_queues()["ResponseMetadata"]["HTTPStatusCode"]
        except sqs.exceptions.ClientError as error:
            return error.response["ResponseMetadata"]["HTTPStatusCode"]

    swarmmq("access disable ann")
    until("it is refused", lambda: status(of("ann", 9329)) == 403)
    front_end(9339, "--credentials keys.toml")
    assert [status(of(key, 9339)) for key in ["ann", "bob"]] == [403, 200]
    swarmmq("access enable ann")
    until("it is served again", lambda: status(of("ann", 9329)) == status(of("ann", 9339)) == 200)


def keys_and_certificates_follow_their_files():
    keys, log = pathlib.Path("changing.toml"), pathlib.Path("changing.log")
    keys.touch(0o600)
    entries = {
        key: f'[keys.{key}]\nsecret = "{key * 8}"\nkeyring = "{name}.keyring"\nprefix = "{name}"\n'
        for key, name in {"old": "ann", "new": "ann", "bob": "bob", "eve": "absent"}.items()
    }
    keys.write_text(entries["old"])
    shutil.copytree("tls", "changing")
    options = "--credentials changing.toml --certificate changing/node-9.pem --certificate-key changing/node-9.key"
    process = front_end(9340, options, stderr=log.open("w"))

    def of(key, service="sqs", authority="ca/ca.pem"):
        return client("https://localhost:9340", service, verify=authority, aws_access_key_id=key, aws_secret_access_key=key * 8)

    def works(key, authority="ca/ca.pem"):
        try:
            return bool(of(key, authority=authority).list_queues())
        except (botocore.exceptions.ClientError, botocore.exceptions.SSLError):
            return False

    def changes(path, text, report):
        before = log.read_text().count(report)
        path.write_text(text)
        until(report, lambda: log.read_text().count(report) > before)

    for half_written in ["", entries["new"][:20]]:
        changes(keys, half_written, "the previous access keys stay")
        assert works("old") and not works("new")
    url = of("old").create_queue(QueueName="rotated")["QueueUrl"]
    with concurrent.futures.ThreadPoolExecutor() as pool:
        long_poll = pool.submit(refusal, of("old").receive_message, QueueUrl=url, WaitTimeSeconds=20)
        # Its response shows that the front end has had time for the earlier request.
        assert not receive(of("old"), url, WaitTimeSeconds=1)
        changes(keys, entries["new"] + entries["bob"] + entries["eve"], "eve is left out")
        assert long_poll.result() == ("InvalidClientTokenId", 403)
    until("a new principal is served", lambda: works("bob"))
    assert works("new") and not works("old")
    topic = of("bob", "sns").create_topic(Name="added")["TopicArn"]
    arn = attribute(of("bob"), of("bob").create_queue(QueueName="added")["QueueUrl"], "QueueArn")
    of("bob", "sns").subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn)
    of("bob", "sns").publish(TopicArn=topic, Message="x")
    assert receive(of("bob"), "added", WaitTimeSeconds=20)

    swarmmq("certs init --out renewed-ca")
    swarmmq("certs issue --ca renewed-ca --node 9 --hosts localhost --out renewed")
    changes(pathlib.Path("changing/node-9.pem"), pathlib.Path("renewed/node-9.pem").read_text(), "the previous certificate stays")
    assert works("new")
    changes(pathlib.Path("changing/node-9.key"), pathlib.Path("renewed/node-9.key").read_text(), "certificate reloaded")
    assert works("new", "renewed-ca/ca.pem") and not works("new")
    process.send_signal(signal.SIGHUP)
    changes(keys, "[keys]", "the file has 0")
    assert refusal(of("new", authority="renewed-ca/ca.pem").list_queues) == ("InvalidClientTokenId", 403)
    process.terminate()
    assert process.wait(20) == 0


def a_fifo_receive_has_a_batch_of_a_group_and_the_time_of_its_first_receive():
    sqs, attributes = client(), {"FifoQueue": "true", "ContentBasedDeduplication": "true"}
    url = sqs.create_queue(QueueName="batches.fifo", Attributes=attributes)["QueueUrl"]
    for body in ["a1", "b1", "a2", "a3"]:
        sqs.send_message(QueueUrl=url, MessageBody=body, MessageGroupId=body[0])
    first = receive(sqs, url, MaxNumberOfMessages=2, AttributeNames=["All"])
    assert [message["Body"] for message in first + receive(sqs, url, MaxNumberOfMessages=9)] == ["a1", "a2", "b1"]
    sqs.send_message(QueueUrl=url, MessageBody="c1", MessageGroupId="c")
    sqs.change_message_visibility(QueueUrl=url, ReceiptHandle=first[0]["ReceiptHandle"], VisibilityTimeout=0)
    [other, again] = receive(sqs, url, MaxNumberOfMessages=9, AttributeNames=["All"])
    assert other["Body"] == "c1", "a group that has failed loses its turn"
    assert again["Attributes"] == first[0]["Attributes"] | {"ApproximateReceiveCount": "2"}


def a_fifo_queue_keeps_its_delay_while_messages_are_delayed():
    sqs, attributes = client(), {"FifoQueue": "true", "DelaySeconds": "900"}
    url = sqs.create_queue(QueueName="slow.fifo", Attributes=attributes)["QueueUrl"]
    sqs.send_message(QueueUrl=url, MessageBody="x", MessageGroupId="g", MessageDeduplicationId="1")
    lower = {"QueueUrl": url, "Attributes": {"DelaySeconds": "0"}}
    assert refusal(sqs.set_queue_attributes, **lower)[0] == "InvalidAttributeValue"
    sqs.purge_queue(QueueUrl=url)
    sqs.set_queue_attributes(**lower)


def a_caller_that_left_hides_nothing_and_a_stop_ends_long_polls():
    process, sqs = front_end(9326), client()
    url = sqs.create_queue(QueueName="left")["QueueUrl"]

    def long_poll():
        caller = socket.create_connection(("127.0.0.1", 9326))
        caller.sendall(b"GET /0/left?Action=ReceiveMessage&WaitTimeSeconds=20 HTTP/1.1\r\n\r\n")
        # Its response shows that the front end has had time for the earlier request.
        assert not receive(client("http://localhost:9326"), url, WaitTimeSeconds=1)
        return caller

    # A poll that has waited leaves its connection fit for the next request.
    curl = f"curl -sS -w %{{num_connects}} localhost:9326/0/left?Action=ReceiveMessage&WaitTimeSeconds=[1-2]"
    assert re.findall(r"Response>(\d)", subprocess.check_output(curl.split(), text=True)) == ["1", "0"]
    long_poll().close()
    with long_poll() as talkative:
        talkative.sendall(b"\r\n")
    assert not receive(client("http://localhost:9326"), url, WaitTimeSeconds=1)
    sqs.send_message(QueueUrl=url, MessageBody="x")
    [message] = receive(sqs, url, WaitTimeSeconds=10, AttributeNames=["All"])
    assert message["Attributes"]["ApproximateReceiveCount"] == "1"
    caller = long_poll()
    process.terminate()
    assert process.wait(10) == 0 and caller.recv(100).startswith(b"HTTP/1.1 200")


def dead_letters_go_to_their_queue_and_back():
    sqs = client()
    dead = sqs.create_queue(QueueName="dead")["QueueUrl"]
    arn = attribute(sqs, dead, "QueueArn")
    policy = json.dumps({"deadLetterTargetArn": arn, "maxReceiveCount": 2})
    url = sqs.create_queue(QueueName="failing", Attributes={"RedrivePolicy": policy})["QueueUrl"]
    sent = sqs.send_message(QueueUrl=url, MessageBody="poison")["MessageId"]
    assert [len(receive(sqs, url, VisibilityTimeout=0)) for _ in range(3)] == [1, 1, 0]
    assert receive(sqs, dead, VisibilityTimeout=0, WaitTimeSeconds=20)[0]["MessageId"] == sent
    sqs.start_message_move_task(SourceArn=arn)
    assert receive(sqs, url, WaitTimeSeconds=20)[0]["Body"] == "poison"
    until("the task ends", lambda: sqs.list_message_move_tasks(SourceArn=arn)["Results"][0]["Status"] == "COMPLETED")
    assert not receive(sqs, dead)
    pathlib.Path("binary").write_bytes(b"\xff\0")
    swarmmq("send sqs.failing --file binary")
    assert [len(receive(sqs, url, VisibilityTimeout=0)) for _ in range(3)] == [1, 1, 0]
    assert subprocess.check_output([PROGRAM, *"recv sqs.dead -n 1 --raw".split()]) == b"\xff\0"


def waiting():
    """What `status` says of messages that no front end forwards."""
    report = subprocess.run([PROGRAM, "status", "--json"], stdout=subprocess.PIPE).stdout
    return sorted(it["what"].split()[2] for it in json.loads(report)["problems"] if it["kind"] == "unforwarded")


def bodies(sqs, url, count):
    """Receives and deletes so many, and nothing more is there."""
    found = []
    while messages := receive(sqs, url, MaxNumberOfMessages=10, WaitTimeSeconds=20 if len(found) < count else 0):
        found += [message["Body"] for message in messages]
        for message in messages:
            sqs.delete_message(QueueUrl=url, ReceiptHandle=message["ReceiptHandle"])
    return sorted(found)


def what_cannot_be_forwarded_waits_in_view_and_holds_up_nothing():
    # No front end serves this prefix yet, except with the key of the worker.
    swarmmq("access add worker --allow consume:own.jobs --allow settle:own.jobs --out worker.keyring")
    owner = front_end(9330, "--any-credentials --prefix own")
    front_end(9331, "--any-credentials --prefix own --keyring worker.keyring")
    sqs, worker, sns, own_sqs = client("http://localhost:9330"), client("http://localhost:9331"), client(service="sns"), client()
    policy = {"deadLetterTargetArn": attribute(sqs, sqs.create_queue(QueueName="dead")["QueueUrl"], "QueueArn"), "maxReceiveCount": 1}
    sqs.create_queue(QueueName="jobs", Attributes={"RedrivePolicy": json.dumps(policy)})
    sqs.create_queue(QueueName="jobs.fifo", Attributes={"FifoQueue": "true"})
    assert refusal(worker.receive_message, QueueUrl="jobs.fifo")[1] == 403
    for body in ["poison", *"abc"]:
        sqs.send_message(QueueUrl="jobs", MessageBody=body)
    owner.terminate()
    owner.wait()
    assert receive(worker, "jobs", VisibilityTimeout=0)[0]["Body"] == "poison"
    assert bodies(worker, "jobs", 3) == [*"abc"]

    topic = sns.create_topic(Name="news")["TopicArn"]
    for name in ["well", "full", "removed"]:
        arn = attribute(own_sqs, own_sqs.create_queue(QueueName=name)["QueueUrl"], "QueueArn")
        sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes={"RawMessageDelivery": "true"})
    own_sqs.delete_queue(QueueUrl="removed")
    swarmmq("address set sqs.full --backlog-bytes 4KiB")
    sent = [f"{number:03}" * 300 for number in range(300)]
    for body in sent:
        sns.publish(TopicArn=topic, Message=body)
    assert bodies(own_sqs, "well", 300) == sent
    until("status shows them", lambda: waiting() == ["own.jobs.dlq", "sqs.-topic.news"])

    front_end(9330, "--any-credentials --prefix own")
    own_sqs.create_queue(QueueName="removed")
    swarmmq("address set sqs.full --backlog-bytes 1GiB")
    assert bodies(client("http://localhost:9330"), "dead", 1) == ["poison"]
    assert bodies(own_sqs, "full", 300) == sent and not bodies(own_sqs, "removed", 0)
    until("status is calm", lambda: not waiting())


def a_topic_leads_only_into_queues_of_its_administrator_and_hides_its_filters():
    swarmmq("access add editor --allow use:sqs.-topic.open --allow admin:sqs.-topic.open --out editor.keyring")
    front_end(9332, "--any-credentials --keyring editor.keyring")
    editor, sns, sqs = client("http://localhost:9332", "sns"), client(service="sns"), client()
    topic = editor.create_topic(Name="open")["TopicArn"]
    arn = attribute(sqs, sqs.create_queue(QueueName="closed")["QueueUrl"], "QueueArn")
    assert refusal(editor.subscribe, TopicArn=topic, Protocol="sqs", Endpoint=arn) == ("AuthorizationError", 403)
    filtered = {"FilterPolicy": '{"patient": ["Ada Lovelace"]}', "FilterPolicyScope": "MessageBody"}
    sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=filtered)
    for name in ["Alan Turing", "Ada Lovelace"]:
        editor.publish(TopicArn=topic, Message=json.dumps({"patient": name}))
    assert ["Ada" in body for body in bodies(sqs, "closed", 1)] == [True]
    on_disk = lambda text: subprocess.call(["grep", "-rqF", text, ".swarmmq/node-1/data"]) == 0
    assert on_disk(arn) and not on_disk("Ada Lovelace")
    for protocol in ["sms", "email", "https"]:
        assert refusal(sns.subscribe, TopicArn=topic, Protocol=protocol, Endpoint="x") == ("InvalidParameter", 400)


def a_message_meets_the_filter_of_its_time():
    sns, sqs = client(service="sns"), client()
    topic, arn = sns.create_topic(Name="times")["TopicArn"], "arn:aws:sqs:us-east-1:123456789012:later"
    attributes = {"FilterPolicyScope": "MessageBody", "RawMessageDelivery": "true"}
    subscription = sns.subscribe(TopicArn=topic, Protocol="sqs", Endpoint=arn, Attributes=attributes)["SubscriptionArn"]
    sqs.create_queue(QueueName="later")
    [group] = json.loads(swarmmq("address info sqs.-topic.times --json"))["groups"]
    swarmmq(f"group pause sqs.-topic.times {group['name']}")
    for wanted in range(20):
        if wanted == 3:
            swarmmq(f"group resume sqs.-topic.times {group['name']}")
        sns.set_subscription_attributes(SubscriptionArn=subscription, AttributeName="FilterPolicy", AttributeValue=f'{{"n": [{wanted}]}}')
        for number in [wanted - 1, wanted, wanted + 1]:
            sns.publish(TopicArn=topic, Message=json.dumps({"n": number, "at": wanted}))
    assert bodies(sqs, "later", 20) == sorted(json.dumps({"n": number, "at": number}) for number in range(20))
    sns.unsubscribe(SubscriptionArn=subscription)
    assert not swarmmq("recv sqs.-topic.times.-filters --peek")


def a_form_may_name_its_action_in_a_header_too():
    words = ["curl", "-s", "-H", "X-Amz-Target: AmazonSQSv20121105.ListQueues", "-d", "Action=ListQueues", OPEN]
    assert b"<ListQueuesResult" in subprocess.check_output(words)


def a_fifo_queue_keeps_all_in_order_while_nodes_and_front_ends_are_killed():
    fronts = {port: front_end(port) for port in (9327, 9328)}
    attributes = {"FifoQueue": "true", "VisibilityTimeout": "2"}
    url = client().create_queue(QueueName="chaos.fifo", Attributes=attributes)["QueueUrl"]
    is_calm, sent, seen = threading.Event(), {}, collections.defaultdict(list)

    def patiently(clients, action, **parameters):
        for attempt in range(600):
            try:
                return getattr(clients[attempt % 2], action)(QueueUrl=url, **parameters)
            except botocore.exceptions.ClientError as error:
                if error.response["ResponseMetadata"]["HTTPStatusCode"] < 500:
                    assert "has expired" in str(error), error
                    return None
            except botocore.exceptions.BotoCoreError:
                time.sleep(0.05)
        raise AssertionError(f"{action} never succeeds")

    def produce(group):
        clients, number = [client(f"http://localhost:{port}") for port in fronts], 0
        while not is_calm.is_set():
            names = {"MessageGroupId": group, "MessageDeduplicationId": f"{group}{number}"}
            sent[group, number] = patiently(clients, "send_message", MessageBody=f"{group} {number}", **names)["MessageId"]
            number += 1
            time.sleep(0.02)

    def consume(producers):
        clients = [client(f"http://localhost:{port}") for port in fronts]
        while True:
            has_all = all(producer.done() for producer in producers)
            messages = patiently(clients, "receive_message", WaitTimeSeconds=4).get("Messages", [])
            if has_all and not messages:
                return
            for message in messages:
                group, number = message["Body"].split()
                delivery = [int(number), message["MessageId"], False]
                seen[group].append(delivery)
                # At the other front end.
                delivery[2] = bool(patiently(clients[::-1], "delete_message", ReceiptHandle=message["ReceiptHandle"]))

    with concurrent.futures.ThreadPoolExecutor(5) as pool:
        producers = [pool.submit(produce, group) for group in "abc"]
        consumers = [pool.submit(consume, producers) for _ in range(2)]
        try:
            for node, port in [(1, 9327), (2, 9328), (3, 9327)]:
                count = len(sent)
                swarmmq(f"dev kill {node}")
                fronts[port].kill()
                fronts[port].wait()
                until("sending resumes", lambda: len(sent) > count + 50)
                swarmmq(f"dev start {node}")
                fronts[port] = front_end(port)
            swarmmq("status --wait healthy")
        finally:
            is_calm.set()
        for task in producers + consumers:
            task.result()
    deleted = [(group, number, id) for group in "abc" for number, id, is_deleted in seen[group] if is_deleted]
    assert deleted == [(group, number, id) for (group, number), id in sorted(sent.items())]


def without_a_quorum_the_status_lets_sdks_retry():
    sqs = client()
    url = sqs.create_queue(QueueName="outage")["QueueUrl"]
    swarmmq("dev kill 1")
    swarmmq("dev kill 2")
    # Until node 3 has noticed, it may still lead, and then it knows that the queue is empty.
    until("no majority", lambda: subprocess.run([PROGRAM, "status"], capture_output=True).returncode == 11)
    with concurrent.futures.ThreadPoolExecutor() as pool:
        send = pool.submit(refusal, sqs.send_message, QueueUrl=url, MessageBody="x")
        assert refusal(sqs.receive_message, QueueUrl=url)[1] >= 500 and send.result()[1] >= 500
    swarmmq("dev up")
    swarmmq("status --wait healthy")


def suite(name, directory, words, **variables):
    """Runs foreign tests. Exactly those in the file of differences must fail."""
    command = ["python3", "-m", "pytest", "-q", "--color=no", "--tb=line", "-rfE", *words.split()]
    run = subprocess.run(command, cwd=PACKAGES / directory, env=os.environ | variables, stdout=subprocess.PIPE, text=True)
    listed = set(re.findall(rf"^{name} (\S+) ", (HERE / "differences.txt").read_text(), re.M))
    # A name that two files have is listed with its file.
    found = re.findall(r"^(?:FAILED|ERROR) \S*?([^/\s]+?)::(\S+)", run.stdout, re.M)
    failed = {f"{file}::{test}" if f"{file}::{test}" in listed else test for file, test in found}
    assert failed == listed and " passed" in run.stdout, f"{run.stdout}\nnot as listed: {failed ^ listed}"
    print(f"  {name}: {run.stdout.splitlines()[-1]}")


def the_tests_of_moto_pass():
    files = "-p emulator tests/test_sqs/test_sqs.py tests/test_sqs/test_sqs_message_attributes.py"
    files += "".join(f" tests/test_sns/test_{name}.py" for name in ["topics", "subscriptions", "publishing", "publish_batch"])
    suite("moto", "moto-5.2.7", files, MOTO_CALL_RESET_API="false", TEST_SERVER_MODE="true", TEST_SERVER_MODE_ENDPOINT=OPEN)


def the_tests_of_kombu_pass():
    suite("kombu", "kombu-5.7.0", "t/integration/test_sqs.py", SQS_HOST="127.0.0.1", SQS_PORT="9324")


def shards_can_be_added():
    swarmmq("settings set cluster.shards=4")
    swarmmq("status --wait healthy")


CHECKS = [
    # With one shard: some of these expect the order of a standard queue, which SQS does not promise.
    the_tests_of_moto_pass,
    *([the_tests_of_kombu_pass] if "--long" in sys.argv else []),
    shards_can_be_added,
    native_clients_see_the_same_messages,
    signatures_and_tls_keep_tenants_apart,
    teams_meet_through_a_topic_and_a_group,
    forged_uploads_stop_only_large_requests_of_their_tenant,
    a_disabled_tenant_is_refused_and_stops_no_other,
    keys_and_certificates_follow_their_files,
    a_fifo_receive_has_a_batch_of_a_group_and_the_time_of_its_first_receive,
    a_fifo_queue_keeps_its_delay_while_messages_are_delayed,
    a_caller_that_left_hides_nothing_and_a_stop_ends_long_polls,
    dead_letters_go_to_their_queue_and_back,
    what_cannot_be_forwarded_waits_in_view_and_holds_up_nothing,
    a_topic_leads_only_into_queues_of_its_administrator_and_hides_its_filters,
    a_message_meets_the_filter_of_its_time,
    a_form_may_name_its_action_in_a_header_too,
    a_fifo_queue_keeps_all_in_order_while_nodes_and_front_ends_are_killed,
    without_a_quorum_the_status_lets_sdks_retry,
]
if "--short" in sys.argv:
    CHECKS = [native_clients_see_the_same_messages]

subprocess.run("ip link set lo up".split(), check=True)
with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
    os.chdir(directory)
    os.environ["CLUSTER_PARENT"] = directory
    swarmmq("dev up --nodes 3 --shards 1")
    front_end(9324)
    for check in CHECKS:
        check()
        print(f"ok: {check.__name__.replace('_', ' ')}", flush=True)
    swarmmq("dev down")
print(f"{len(CHECKS)} passed, 0 failed")
