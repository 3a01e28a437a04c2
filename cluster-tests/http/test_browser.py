"""Runs the page in proto/examples/browser and that of the manual in Chromium. `.ci/http` installs the tools and then runs these tests."""

import base64
import contextlib
import functools
import http.server
import json
import random
import re
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from chromium import Chromium
from harness import wait_until
from proxy import Proxy, run_nginx
from tiers import by_tier

HERE = Path(__file__).resolve().parent
# The minimum time for which the page follows a topic while nodes are killed.
FOLLOW_SECONDS = by_tier(8, 8, 120)
PARTITIONS = 6
RECORDS_PER_SECOND = 200
# Chromium resolves this name to the loopback address, as it would after DNS rebinding.
FOREIGN_HOST = "attacker.example.com"

# The page keeps only its newest rows, so this collects every row that it adds.
COLLECT_ROWS = """
    window.shown = [];
    new MutationObserver((changes) => {
      for (const row of changes.flatMap((change) => [...change.addedNodes])) {
        shown.push([...row.cells].map((cell) => cell.textContent));
      }
    }).observe(document.querySelector("#records"), { childList: true });
"""


class QuietHandler(http.server.SimpleHTTPRequestHandler):
    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serve_page():
    """Serves the example on a new port, and yields its origin."""
    handler = functools.partial(QuietHandler, directory=HERE.parents[1] / "proto/examples/browser")
    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.fixture(scope="module")
def listed():
    """An origin that the clusters allow."""
    with serve_page() as origin:
        yield origin


@pytest.fixture(scope="module")
def unlisted():
    with serve_page() as origin:
        yield origin


@pytest.fixture
def cluster(start_cluster, listed):
    return start_cluster(environment={"QUORATE_HTTP_ALLOWED_ORIGINS": listed})


@pytest.fixture
def secure_cluster(start_cluster, listed):
    return start_cluster(nodes=1, flags=["--secure"], environment={"QUORATE_HTTP_ALLOWED_ORIGINS": listed})


@pytest.fixture
def proxy(cluster):
    with Proxy(cluster.addresses) as proxy:
        yield proxy
        proxy.shutdown()


@pytest.fixture
def browser():
    # No other name resolves, so Chromium cannot reach its own services.
    resolver = f"--host-resolver-rules=MAP {FOREIGN_HOST} 127.0.0.1, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    with Chromium("--ignore-certificate-errors", resolver) as browser:
        yield browser


def stored_records(cluster, topic):
    lines = cluster.run("consume", topic, "--from", "beginning", "--exit-at-end", "--format", "json").splitlines()
    return [json.loads(line) for line in lines]


def submit(browser, form, **fields):
    for name, value in fields.items():
        browser.evaluate(f"document.forms.{form}.elements.{name}.value = {json.dumps(value)}")
    browser.evaluate(f"document.forms.{form}.querySelector('button').click()")


def follow(browser, origin, **fields):
    browser.open(f"{origin}/")
    browser.evaluate(COLLECT_ROWS)
    submit(browser, "follow", **fields)


def status(browser):
    return browser.evaluate("document.querySelector('[role=status]').textContent")


def write_on_page(browser, value):
    submit(browser, "write", key="page", value=value)
    wait_until("the page to confirm its write", lambda: "Written to partition" in status(browser))
    wait_until("the page to show its record", lambda: browser.evaluate("shown.at(-1)?.[3]") == value)


def produce(cluster, topic, stopped):
    """Writes the numbers from 0 upward with an idempotent producer. Returns how many it has written."""
    command = cluster.command("produce", topic, "--key-separator", ":")
    count = 0
    with subprocess.Popen(command, stdin=subprocess.PIPE, text=True, bufsize=1) as producer:
        while not stopped.wait(1 / RECORDS_PER_SECOND):
            producer.stdin.write(f"key-{count % 60}:{count}\n")
            count += 1
    assert producer.returncode == 0, "the producer has failed"
    return count


def kill_nodes(browser, cluster, proxy, topic):
    """Kills and restarts nodes. Two of three kills hit the node that serves the page. Returns the number of kills."""

    def wait_for_records(moment):
        # The page may still have to show the records that it had received before.
        count = browser.evaluate("shown.length") + RECORDS_PER_SECOND // 2
        wait_until(f"records on the page {moment}", lambda: browser.evaluate("shown.length") > count)

    wait_for_records("at the start")
    deadline = time.monotonic() + FOLLOW_SECONDS
    kills = 0
    while kills < 3 or time.monotonic() < deadline:
        streams = len(proxy.stream_nodes)
        serving = proxy.stream_nodes[-1]
        others = [node for node in cluster.addresses if node != serving]
        node = random.choice(others) if kills % 3 == 1 else serving
        cluster.kill(node)
        kills += 1
        if node == serving:
            wait_until("the page to reconnect", lambda: len(proxy.stream_nodes) > streams)
        wait_for_records(f"after node {node} was killed")

        cluster.start(node)
        cluster.wait_in_sync(topic)
    return kills


def test_the_page_shows_every_record_once_and_in_order_while_nodes_are_killed(cluster, proxy, browser, listed):
    topic = "followed"
    cluster.run("topic", "create", topic, "--partitions", PARTITIONS)
    follow(browser, listed, node=proxy.url, topic=topic)

    started = time.monotonic()
    stopped = threading.Event()
    with ThreadPoolExecutor() as executor:
        producer = executor.submit(produce, cluster, topic, stopped)
        try:
            kills = kill_nodes(browser, cluster, proxy, topic)
        finally:
            stopped.set()
            print(f"the page says: {status(browser)}")
    count = producer.result()
    seconds = time.monotonic() - started
    wait_until(f"the page to show {count} records", lambda: browser.evaluate("shown.length") >= count)

    records = stored_records(cluster, topic)
    assert sorted(int(record["value"]) for record in records) == list(range(count)), "the log differs from the input"
    # A duplicate at the end would arrive before this record.
    write_on_page(browser, "<b>the last record</b>")
    rows = browser.evaluate("shown")[:-1]
    for partition in range(PARTITIONS):
        stored = [record for record in records if record["partition"] == partition]
        expected = [[str(record[field]) for field in ("partition", "offset", "key", "value")] for record in stored]
        actual = [row for row in rows if row[0] == str(partition)]
        assert expected, f"partition {partition} is empty"
        difference = next((pair for pair in zip(actual, expected) if pair[0] != pair[1]), None)
        assert actual == expected, f"{len(actual)} rows for {len(expected)} records; first difference: {difference}"

    browser.save_screenshot(Path(tempfile.gettempdir(), "quorate-http.png"))
    streams = f"{len(proxy.stream_nodes)} connections to {len(set(proxy.stream_nodes))} nodes"
    print(f"{count} records once and in order, over {seconds:.0f} s, {kills} kills and {streams}")


def example_page(browser, directory, url):
    """Opens the example. Returns the expressions for the values that it has shown, and for its error."""
    (directory / "index.html").write_text((HERE.parents[1] / "proto/examples/browser/index.html").read_text())
    follow(browser, url, node=url, topic="orders")
    wait_until("the stream to open", lambda: "Following" in status(browser))
    return "shown.map((row) => row[3])", "document.querySelector('#read-status').textContent"


def manual_page(browser, directory, url):
    """Like `example_page`, for the code in the manual."""
    manual = (HERE.parents[1] / "deploy/manual/http-streams.md").read_text()
    code = re.search(r"```text\n(const url = .*?)```", manual, re.DOTALL)[1].replace("https://quorate.example.com", "")
    capture = "var shown = [], error = ''; console.log = (v) => shown.push(v); console.error = (e) => (error = e);"
    (directory / "index.html").write_text(f"<script>{capture}{code}</script>")
    browser.open(f"{url}/")
    wait_until("the stream to open", lambda: browser.evaluate("url.searchParams.has('cursor')"))
    return "shown", "error"


@pytest.mark.parametrize("open_page", [example_page, manual_page])
def test_a_page_behind_nginx_survives_an_outage_and_reports_a_gap(start_cluster, browser, tmp_path, open_page):
    cluster = start_cluster(nodes=1)
    cluster.run("topic", "create", "orders", "--partitions", 1)

    def outage():
        log = tmp_path / "access.log"
        count = log.read_text().count('" 502 ')
        cluster.kill(1)
        wait_until("a 502 from nginx", lambda: log.read_text().count('" 502 ') > count)

    with run_nginx(tmp_path, cluster.addresses) as url:
        values, error = open_page(browser, tmp_path, url)

        # The first outage comes before the first record.
        for expected in (["first"], ["first", "second"]):
            outage()
            cluster.start(1)
            cluster.run("produce", "orders", stdin=expected[-1] + "\n")
            wait_until(f"the page to show {expected}", lambda: browser.evaluate(values) == expected)

        # The page must not reconnect before the topic has been replaced.
        browser.call("Network.enable")
        browser.call("Network.setBlockedURLs", urls=["*/records*"])
        cluster.kill(1)
        cluster.start(1)
        cluster.run("topic", "delete", "orders", "--yes")
        cluster.run("topic", "create", "orders", "--partitions", 1)
        browser.call("Network.setBlockedURLs", urls=[])
        wait_until("the page to report the gap", lambda: "created again" in browser.evaluate(error))


def attempt(browser, cluster, origin, topic, headers=None):
    """Tries to read and write a new topic from a page. Returns the ways of reading and of writing that worked."""
    cluster.run("topic", "create", topic, "--partitions", 1)
    cluster.run("produce", topic, stdin="secret\n")
    url = f"{'https' if cluster.security else 'http'}://{cluster.addresses[1]}/v1/topics/{topic}/records"
    browser.open(f"{origin}/")
    reads, responses = browser.evaluate(f"({(HERE / 'attempts.js').read_text()})({json.dumps(url)}, {json.dumps(headers or {})})")
    print(f"responses to the writes from {origin}: {responses}")
    writes = [record["value"].strip("=\r\n") for record in stored_records(cluster, topic)[1:]]
    return set(reads), set(writes)


def test_a_page_on_another_origin_can_neither_read_nor_write(cluster, browser, listed, unlisted):
    # The listed origin shows that the attempts would succeed if nothing prevented them.
    reads, writes = attempt(browser, cluster, listed, "listed")
    assert reads == {"fetch", "events"}
    assert writes >= {"json", "text", "no-cors", "form"}

    assert attempt(browser, cluster, unlisted, "unlisted") == (set(), set())


def test_a_page_cannot_use_the_api_after_dns_rebinding(cluster, browser):
    browser.open(f"http://{cluster.addresses[1].replace('127.0.0.1', FOREIGN_HOST)}/healthz")
    browser.call("Page.setBypassCSP", enabled=True)
    for method in ("GET", "POST"):
        code = browser.evaluate(f"fetch('/v1/topics/demo/records', {{method: '{method}'}}).then((r) => r.status)")
        assert code in (403, 421), method


def test_a_wildcard_lets_any_origin_read_but_not_write(start_cluster, browser, unlisted):
    cluster = start_cluster(nodes=1, environment={"QUORATE_HTTP_ALLOWED_ORIGINS": "*"})
    assert attempt(browser, cluster, unlisted, "public") == ({"fetch", "events"}, set())


def test_the_page_logs_in_over_tls(secure_cluster, browser, listed):
    fields = {"node": f"https://{secure_cluster.addresses[1]}", "topic": "demo", "user": secure_cluster.security["user"]}
    follow(browser, listed, **fields, password="wrong")
    wait_until("the page to report the wrong password", lambda: "password" in status(browser))

    follow(browser, listed, **fields, password=secure_cluster.security["password"])
    write_on_page(browser, "hello over TLS")


def test_a_page_on_another_origin_cannot_use_a_valid_password(secure_cluster, browser, listed, unlisted):
    credentials = f"{secure_cluster.security['user']}:{secure_cluster.security['password']}"
    headers = {"Authorization": "Basic " + base64.b64encode(credentials.encode()).decode()}

    # A failed assertion prints the arguments of its calls, so the calls with the password stand alone (SEC-29).
    reads, writes = attempt(browser, secure_cluster, listed, "listed", headers)
    assert (reads, writes) == ({"fetch"}, {"json", "text"})
    reads, writes = attempt(browser, secure_cluster, unlisted, "unlisted", headers)
    assert (reads, writes) == (set(), set())
