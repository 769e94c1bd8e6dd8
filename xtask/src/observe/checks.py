"""The checks of `cargo x observe`. Each continues with the cluster that the one before has left."""

import json
import re
import shutil
import statistics
import subprocess
import sys
import tempfile
import time

from axe_playwright_python.sync_playwright import Axe
from cluster import PATIENCE_S, Cluster, Collector, until
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceResponse
from playwright.sync_api import expect, sync_playwright
from prometheus_client.openmetrics.parser import text_string_to_metric_families

CHECKS = []


def check(function):
    CHECKS.append(function)
    return function


def promtool(words, text=None):
    done = subprocess.run(["promtool", *words.split()], input=text, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def samples(cluster):
    texts = [cluster.get(node, "metrics", "application/openmetrics-text") for node in range(1, 6)]
    return [sample for text in texts for family in text_string_to_metric_families(text) for sample in family.samples]


def visit(page, target):
    page.evaluate("target => new Promise(done => { location.hash = target; setTimeout(done); })", target)
    expect(page.locator("main")).not_to_contain_text(re.compile("Connecting|Asking the nodes"))


@check
def alert_rules_fire_and_the_queries_of_grafana_are_valid(cluster, _):
    promtool("check rules packaging/monitoring/alerts.yaml")
    promtool("test rules packaging/monitoring/alerts_test.yaml")
    panels = json.load(open("packaging/monitoring/grafana.json"))["panels"]
    queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel.get("targets", [])]
    rules = [{"record": f"query{at}", "expr": query} for at, query in enumerate(queries)]
    (cluster.directory / "rules").write_text(json.dumps({"groups": [{"name": "grafana", "rules": rules}]}))
    promtool(f"check rules {cluster.directory}/rules")


@check
def the_spans_of_a_message_form_one_trace_that_exemplars_name(cluster, _):
    cluster.run("settings set metrics.addresses=audit")
    cluster.run("address create audit --attempts 1")
    leader = json.loads(cluster.run("address info audit --json"))["shards"][0]["leader"]
    send = f"send audit secret-body --json --header traceparent=00-{'ab' * 16}-{'cd' * 8}-01"
    send += f" --servers {cluster.of(leader % 5 + 1, 'client')}"
    sealed, revealed = [json.loads(cluster.run(f"{send} {how}"))["id"] for how in ["--trace", "--reveal-trace-context"]]
    cluster.run("recv audit -n 2")

    def spans_of(message):
        spans = {span.name.split()[0]: span for span in Collector.spans if message in str(span.attributes)}
        return {"accepted", "committed", "delivered"} <= spans.keys() and spans

    for message, links in [(sealed, []), (revealed, ["ab" * 16])]:
        spans = until("spans", lambda: spans_of(message))
        (trace,) = {span.trace_id.hex() for span in spans.values()}
        for child, parent in [("forwarded", "accepted"), ("committed", "accepted"), ("delivered", "committed")]:
            assert child not in spans or spans[child].parent_span_id == spans[parent].span_id, spans
        assert all(0 <= time.time_ns() - span.start_time_unix_nano < 1e11 for span in spans.values()), spans
        assert [link.trace_id.hex() for link in spans["accepted"].links] == links
    assert json.loads(cluster.run(f"trace {revealed} --json"))["trace_id"] == trace
    assert "secret-body" not in str(Collector.spans)
    exemplar = {"trace_id": trace, "message_id": revealed}
    wanted = {f"swarmmq_{of}{step}_seconds_bucket" for of in ["", "address_"] for step in ["confirm", "deliver", "settle"]}
    until("exemplars", lambda: wanted == {it.name for it in samples(cluster) if it.exemplar and it.exemplar.labels == exemplar})
    # A client may also reach the leader directly.
    until("a forwarded message", lambda: cluster.run(f"{send} --trace") and "swarmmq.path" in str(Collector.spans))


@check
def a_failing_collector_costs_only_spans(cluster, _):
    is_failed = lambda it: (it.name, it.labels) == ("swarmmq_spans_exported_total", {"result": "failed"})
    failed = lambda: sum(it.value for it in samples(cluster) if is_failed(it))
    Collector.response = ExportTraceServiceResponse(partial_success={"rejected_spans": 1}).SerializeToString()
    cluster.run("send audit x --trace")
    until("a rejected span", failed)
    Collector.status, Collector.response = 503, b""
    cluster.run("send audit x --trace --count 1000")
    until("dropped spans", lambda: failed() >= 2000)
    cluster.run("address rm audit --yes")
    Collector.status = 200


@check
def a_node_has_exactly_the_metrics_of_the_reference_page(cluster, _):
    text = cluster.get(1, "metrics")
    promtool("check metrics", text)
    documented = re.findall(r"^\| `(\w+)`", open("docs/reference/metrics.md").read(), re.M)
    assert sorted(documented) == sorted(re.findall(r"# TYPE (\w+)", text))


def open_console(cluster, page):
    console = subprocess.Popen([cluster.program, "ui", "--no-browser"], cwd=cluster.directory, stdout=subprocess.PIPE, text=True)
    cluster.processes["console"] = console
    url = console.stdout.readline().strip()
    page.goto(url)
    return url


def dead_letters(cluster, address):
    return json.loads(cluster.run(f"dlq ls {address} --json"))["messages"]


@check
def the_console_retries_one_failed_job_in_three_clicks_and_all_of_its_reason_in_two_more(cluster, page):
    cluster.run("address create mail.welcome --attempts 1 --order none")
    cluster.run("group create mail.welcome mailer")
    job = lambda at: json.dumps({"to": f"user{at}@example.com", "template": "welcome", "account": 9007199254740993 + at})
    jobs = "\n".join(job(at) for at in range(540))
    subprocess.run([cluster.program, "send", "mail.welcome"], cwd=cluster.directory, input=jobs, text=True, check=True, stdout=subprocess.DEVNULL)
    (cluster.directory / "job").write_text('case $(cat) in *user5[0-9][1-9]@*|*user5[1-9]0@*) exit 65;; esac; exit 75')
    worker = subprocess.Popen([cluster.program, "recv", "mail.welcome", "--group", "mailer", "--exec", "sh job"], cwd=cluster.directory, stderr=subprocess.DEVNULL)
    until("dead letters", lambda: dead_letters(cluster, "mail.welcome") == 540)
    worker.terminate()
    worker.wait()
    cluster.run("send mail.welcome reminder --delay 2h")

    open_console(cluster, page)
    page.get_by_role("link", name="540").click()
    page.get_by_role("button", name="user0@").click()
    expect(page.locator("pre")).to_contain_text('{\n  "to": "user0@example.com",\n  "template": "welcome",\n  "account": 9007199254740993\n}')
    expect(page.locator(".detail")).to_contain_text("75")
    for width in [320, 1280]:
        page.set_viewport_size({"width": width, "height": 800})
        for _ in range(2):
            if "--screenshots" in sys.argv and width == 1280 and page.get_by_role("button", name="Dark", pressed=False).count():
                page.screenshot(path="docs/operate/console.png")
            page.get_by_role("button", name="Dark").click()
            assert page.evaluate("document.documentElement.scrollWidth") <= width
            found = Axe().run(page, options={"preload": False})
            assert found.violations_count == 0, found.generate_report()
    page.locator(".detail").get_by_role("button", name="Retry").click()
    expect(page.locator(".outcome")).to_have_text("Retried: 1 message.")
    page.once("dialog", lambda dialog: dialog.accept())
    page.get_by_role("button", name="Retry all 500").click()
    expect(page.locator(".outcome")).to_have_text("Retried: 500 messages.")
    assert dead_letters(cluster, "mail.welcome") == 39

    page.get_by_role("link", name="Delayed").click()
    page.get_by_role("checkbox", name="Select", exact=True).click()
    page.get_by_role("button", name="Run now").click()
    expect(page.locator(".outcome")).to_have_text("Made ready: 1 message.")
    page.get_by_role("link", name="Ready").click()
    page.get_by_role("button", name="Pause group").click()
    expect(page.get_by_role("button", name="Resume group")).to_be_enabled()
    visit(page, "#/address/mail.welcome")
    expect(page.locator("main")).to_contain_text("Group mailer: paused")
    cluster.run("address rm mail.welcome --yes")
    cluster.processes.pop("console").kill()


@check
def hostile_messages_and_foreign_pages_do_nothing_in_the_console(cluster, page):
    cluster.run("address create hostile --message-bytes 16MiB")
    script = "<img src=x onerror=alert(1)><script>alert(1)</script>"
    bodies = [script.encode(), b"\x1b[2J\x00\xe2\x80\xaeabc", b"\xff\xfe", b"[" * 30_000 + b"]" * 30_000, b"a" * (16 * 2**20 - 1024)]
    for body in bodies:
        (cluster.directory / "body").write_bytes(body)
        cluster.run("send hostile --file body --key <b>k</b> --header h=<svg/onload=alert(1)>")
    dialogs = []
    page.on("dialog", dialogs.append)
    url = open_console(cluster, page)
    expect(page.get_by_role("link", name="hostile")).to_be_visible()
    # The answer for the list of addresses comes between the change of the address bar and its event.
    with page.expect_response(re.compile("api/view")) as late:
        page.evaluate("""import('./app.js').then(({ render }) => {
            dispatchEvent(new Event('hashchange'));
            history.replaceState(null, '', '#/messages/hostile');
            render();
        })""")
    late.value.finished()
    page.evaluate("new Promise(requestIdleCallback).then(() => dispatchEvent(new Event('hashchange')))")
    for at, text in enumerate([script, r"\u001b[2J\u0000\u202eabc", "ff fe", "[", "aaaa"]):
        page.locator(".opener").nth(at).click()
        expect(page.locator("pre")).to_contain_text(text)
    expect(page.locator(".detail")).to_contain_text("only the start is shown")
    assert not dialogs and page.locator("main :is(img, script, svg)").count() == 0

    foreign = page.context.browser.new_page()
    foreign.goto("http://127.0.0.1:4318/")
    send = json.dumps({"action": "send", "address": "hostile", "key": "", "body": "forged"})
    with foreign.expect_response(re.compile("api/action")) as refused:
        foreign.evaluate("([url, body]) => fetch(url, { method: 'POST', mode: 'no-cors', body })", [url.split("#")[0] + "api/action", send])
    assert refused.value.status == 403
    foreign.close()
    page.get_by_text("Send a test message").click()
    page.get_by_label("Body of the test message").fill("own")
    page.get_by_role("button", name="Send", exact=True).click()
    expect(page.locator(".opener")).to_have_count(len(bodies) + 1)
    cluster.run("address rm hostile --yes")
    cluster.processes.pop("console").kill()
    page.goto(cluster.url(1))


@check
def the_page_is_small_and_paints_at_once(cluster, page):
    paints = []
    for _ in range(5):
        page.goto(cluster.url(1))
        expect(page.get_by_role("heading", name="Timeline")).to_be_visible()
        paints.append(until("a paint", lambda: page.evaluate("performance.getEntriesByType('paint').at(-1)?.startTime")))
    files = "performance.getEntries().filter(it => it.transferSize && !it.name.includes('api/'))"
    weight = sum(page.evaluate(f"{files}.map(it => it.transferSize)"))
    print(f"first paint after {statistics.median(paints):.0f} ms, {weight} bytes")
    assert 10_000 < weight < 100_000


@check
def the_first_screen_names_a_broken_link_a_slow_node_and_a_stuck_group(cluster, page):
    for words in ["group create shop.invoices mailer", "send shop.invoices x --count 1200", "send shop.returns x --count 7"]:
        cluster.run(words)
    cluster.load = cluster.spawn("bench e2e --rate 400 --duration 1h --order key --shards 8 --address shop.orders")
    summary = page.locator("main section").first
    expect(summary).to_contain_text("Group mailer of shop.invoices is stuck")
    if "--screenshots" in sys.argv:
        until("a minute of figures", lambda: page.get_by_label("Figures over time").locator("tr").count() > 8)
    cluster.cut(2, 5)
    expect(summary).to_contain_text("The link between nodes 2 and 5 is broken")
    throttle = cluster.slow_down(4)
    expect(summary).to_contain_text("Node 4 is slow")
    expect(page.locator(".circle a[href='#/route/2/5'] title")).to_contain_text("the direct link is broken")
    expect(page.locator(".circle a[href='#/route/2/5'] .link")).not_to_have_css("stroke-dasharray", "none")
    expect(page.locator("dd").first).to_have_text(re.compile(r"^[345]\d\d$"))
    until("the same in a terminal", lambda: all(words in cluster.run("top") for words in ["2 and 5", "4 is slow", "mailer"]))
    for name in ["dashboard", "dashboard-dark"] if "--screenshots" in sys.argv else []:
        page.screenshot(path=f"docs/operate/{name}.png", full_page=True)
        page.get_by_role("button", name="Dark").click()
    throttle.set()
    cluster.load.kill()


@check
def the_page_of_a_group_says_since_when_who_and_why(cluster, page):
    for words in ["address create mail --attempts 1", "group create mail relay", "send mail x --count 500", "send mail y --delay 1h"]:
        cluster.run(words)
    worker = cluster.spawn("recv mail --group relay --exec false")
    visit(page, "#/address/mail")
    expect(page.get_by_role("row", name=re.compile("^relay root 127.0.0.1"))).to_be_visible()
    expect(page.get_by_role("row", name=re.compile("^relay .*exit code 1$"))).to_be_visible()
    expect(page.locator(".figures div", has_text="Not due yet").locator("dd")).to_have_text("1")
    cluster.run("group pause mail relay")
    worker.kill()
    visit(page, "#/group/mail/relay")
    expect(page.locator("main")).to_contain_text("Group relay: paused")
    published = lambda: sum(it[1] for it in dict(json.loads(cluster.get(2, "api/trend?address=mail&minutes=15"))["series"]).get("", []))
    until("all messages in the trend", lambda: published() == 501)
    expect(page.locator(".strip", has_text="Published/s")).to_contain_text(re.compile(r"0 to \d"))
    if "--screenshots" in sys.argv:
        page.screenshot(path=f"{tempfile.gettempdir()}/group.png", full_page=True)
    page.get_by_role("button", name="24 h").click()
    expect(page.locator("main")).to_contain_text("Each point is 5 minutes")
    expect(page.locator("main")).not_to_contain_text("Asking the nodes")
    page.get_by_role("button", name="15 min").click()


@check
def every_link_leads_to_a_page_that_is_accessible_also_dark_and_zoomed(_, page):
    targets, kinds = ["#/"], set()
    for target in targets:
        visit(page, target)
        assert not re.search(r"[Nn]o such|undefined|NaN|\[object", page.locator("main").text_content()), target
        links = page.evaluate("[...document.querySelectorAll('a')].map(link => link.getAttribute('href'))")
        targets += sorted(set(links) - set(targets))
        if (kind := target.split("/")[1]) in kinds:
            continue
        kinds.add(kind)
        # 320 pixels are 1280 at 400 %.
        for width in [320, 1280]:
            page.set_viewport_size({"width": width, "height": 800})
            page.get_by_role("button", name="Dark").click()
            assert page.evaluate("document.documentElement.scrollWidth") <= width, target
            found = Axe().run(page, options={"preload": False})
            assert found.violations_count == 0, f"{target}: {found.generate_report()}"
    assert kinds == {"", "addresses", "address", "group", "nodes", "node", "route", "events", "settings"}, kinds


@check
def the_keyboard_finds_an_address_beyond_the_first_hundred(cluster, page):
    for number in range(110):
        cluster.run(f"address create many.{number:03}")
    visit(page, "#/addresses")
    expect(page.locator("tbody tr")).to_have_count(100)
    expect(page.locator("main")).not_to_contain_text("many.109")
    page.keyboard.press("Tab")
    page.keyboard.type("y.109", delay=300)
    expect(page.locator("tbody tr")).to_have_count(1)
    for key in ["Tab", "Tab", "Enter"]:
        page.keyboard.press(key)
    expect(page.locator("h1")).to_have_text("Address many.109")
    page.get_by_role("button", name="Copy").first.press("Enter")
    assert page.evaluate("navigator.clipboard.readText()") == "swarmmq address info many.109"


@check
def the_page_follows_dying_nodes_and_works_without_a_quorum(cluster, page):
    visit(page, "#/")
    cluster.processes[3].kill()
    expect(page.locator("main section").first).to_contain_text("Node 3 cannot be reached")
    expect(page.get_by_role("row", name=re.compile("^Node 3 dead"))).to_contain_text(re.compile(r"▲ [\d.]+ s ago"))
    for node in [2, 4]:
        cluster.processes[node].kill()
    expect(page.locator("h1 .error")).to_contain_text("Nodes 2, 3, 4 cannot be reached")
    visit(page, "#/events")
    expect(page.locator("main")).to_contain_text("node 4 is dead")
    cluster.processes[1].kill()
    expect(page.locator(".notice")).to_contain_text("does not respond")
    cluster.start(1)
    expect(page.locator(".notice")).to_have_count(0)


def main():
    short = [hostile_messages_and_foreign_pages_do_nothing_in_the_console, the_page_is_small_and_paints_at_once]
    checks = short if "--short" in sys.argv else CHECKS
    expect.set_options(timeout=PATIENCE_S * 1000)
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory, sync_playwright() as playwright:
        cluster, errors = Cluster(sys.argv[1], directory), []
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"))
        page = browser.new_page(viewport={"width": 1280, "height": 800}, permissions=["clipboard-read"])
        page.on("pageerror", errors.append)
        # Violations of the content security policy appear here.
        page.on("console", lambda line: "Failed to load resource" in line.text or errors.append(line.text))
        for one in checks:
            began = time.monotonic()
            one(cluster, page)
            assert not errors, errors
            print(f"ok: {one.__name__.replace('_', ' ')}, {time.monotonic() - began:.0f} s", flush=True)
        for process in cluster.processes.values():
            process.kill()
    print(f"{len(checks)} passed, 0 failed")


main()
