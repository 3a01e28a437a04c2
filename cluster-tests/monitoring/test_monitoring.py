"""Tests the files in deploy/monitoring (OPS-47, OPS-48). `.ci/monitoring` installs Prometheus and runs these tests.

Prometheus scrapes a secure cluster of three nodes, as a user who may only describe the cluster. It runs with the shipped
configuration and rules, except for paths, addresses and durations. The cases for `promtool` check the real durations.
"""

import json
import math
import re
import socket
import ssl
import struct
import subprocess
import sys
import time
import urllib.error
import urllib.parse
import urllib.request

import pytest
from harness import ROOT, free_ports, print_log, run, wait_until
from tiers import record_figure

sys.path.insert(0, str(ROOT / "cluster-tests/docs"))
import references  # noqa: E402

MONITORING = ROOT / "deploy/monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
DEADLINE_SECONDS = 60
# The minimum time for which the healthy cluster is observed. It covers several evaluations of the rules.
HEALTHY_SECONDS = 6
# The values that Grafana would give the dashboard's variables.
VARIABLES = {"$job": "quorate", "$instance": ".+", "$__rate_interval": "1m"}


def wait_until_solved(description, find_problem):
    """Waits until `find_problem` returns nothing. At the deadline, fails with what it returned last."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while problem := find_problem():
        assert time.monotonic() < deadline, f"waited {DEADLINE_SECONDS} s for {description}: {problem}"
        time.sleep(0.25)


def send_traffic(cluster):
    """Does a little of everything that the dashboard shows."""
    cluster.run("produce", "demo", "--transaction", stdin="record\n" * 100)
    cluster.run("consume", "demo", "--group", "readers", "--from", "beginning", "--exit-at-end")
    cluster.run("consume", "demo", "--queue", "workers", "--from", "beginning", "--exit-at-end")

    context = ssl.create_default_context(cafile=f"{cluster.security['tls_dir']}/ca.crt")
    host, port = cluster.kafka_bootstrap.split(",")[0].split(":")
    connection = socket.create_connection((host, int(port)), DEADLINE_SECONDS)
    with context.wrap_socket(connection, server_hostname=host) as kafka:
        # An ApiVersions request of version 0: the size, API key, version, correlation ID and an empty client ID.
        kafka.sendall(struct.pack(">ihhih", 10, 18, 0, 1, 0))
        assert kafka.recv(4), "the Kafka port did not respond"


class Prometheus:
    """The HTTP API of a running Prometheus."""

    def __init__(self, address):
        self.address = address

    def get(self, path, **parameters):
        url = f"http://{self.address}/api/v1/{path}?{urllib.parse.urlencode(parameters)}"
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        try:
            with opener.open(url, timeout=DEADLINE_SECONDS) as response:
                return json.load(response)["data"]
        except urllib.error.HTTPError as error:
            raise AssertionError(f"{path} {parameters}: {error.read().decode()}") from None

    def query(self, expression):
        """Returns the labels of each series whose value is a number."""
        result = self.get("query", query=expression)["result"]
        return [series["metric"] for series in result if math.isfinite(float(series["value"][1]))]

    def unhealthy_targets(self):
        targets = self.get("targets")["activeTargets"]
        if not targets:
            return "there are no targets"
        return [(target["scrapeUrl"], target["lastError"]) for target in targets if target["health"] != "up"]

    def alerts(self):
        """Returns the name and the node or subject of each alert that is pending or firing, and whether it fires."""
        alerts = {}
        for alert in self.get("alerts")["alerts"]:
            labels = alert["labels"]
            assert "error" not in alert["annotations"]["summary"], alert
            alerts[labels["alertname"], labels.get("instance", labels.get("subject"))] = alert["state"] == "firing"
        return alerts

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]


@pytest.fixture
def cluster(start_cluster):
    cluster = start_cluster(flags=["--secure"])

    # The topic is refused until all nodes have found the store.
    command = cluster.command("topic", "create", "archive", "--config", "remote.storage.enable=true")
    wait_until("a topic with remote storage", lambda: subprocess.run(command, timeout=DEADLINE_SECONDS).returncode == 0)
    return cluster


def write_configuration(cluster, directory):
    credentials = directory / "credentials"
    cluster.run("user", "create", "prometheus", "--folder", credentials)
    cluster.run("acl", "allow", "prometheus", "--describe", "--cluster")
    _, password = (credentials / "login").read_text().split(":", 1)
    (credentials / "password").write_text(password)

    config = (MONITORING / "prometheus.yml").read_text()
    config = config.replace("15s", "2s").replace("/etc/prometheus/quorate", str(credentials))
    config = re.sub(r"targets: .*", f"targets: {json.dumps(list(cluster.addresses.values()))}", config)
    (directory / "prometheus.yml").write_text(config)
    (directory / "alerts.yml").write_text(re.sub(r"\bfor: \w+", "for: 2s", RULES))


@pytest.fixture
def prometheus(cluster, tmp_path):
    """A Prometheus that has scraped every node, and has no alert."""
    write_configuration(cluster, tmp_path)
    prometheus = Prometheus(f"127.0.0.1:{free_ports()}")
    command = [
        "prometheus",
        f"--config.file={tmp_path}/prometheus.yml",
        f"--storage.tsdb.path={tmp_path}/tsdb",
        f"--web.listen-address={prometheus.address}",
    ]
    log = tmp_path / "prometheus.log"
    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:
        try:
            wait_until("Prometheus", lambda: "Server is ready" in log.read_text())
            wait_until_solved("a scrape of every node", prometheus.unhealthy_targets)
            wait_until_solved("the first rules to see the nodes", lambda: prometheus.query("ALERTS"))
            yield prometheus
        finally:
            process.kill()
            print_log("Prometheus", log)


def test_the_rules_pass_their_cases_in_promtool():
    run(["promtool", "test", "rules", MONITORING / "alerts.test.yml"])


def test_every_alert_fires_in_a_case_and_links_to_the_manual():
    cases = (MONITORING / "alerts.test.yml").read_text()
    alerts = RULES.split("- alert: ")[1:]
    for alert in alerts:
        name = alert.split()[0]
        assert f'alertname="{name}"' in cases, f"{name} fires in no case of alerts.test.yml"
        runbook = re.search(r"runbook: (\S+#\S+)", alert)
        assert runbook, f"{name} names no section of the manual"
        problem = references.problem_with_link(ROOT / "README.md", runbook[1])
        assert not problem, f"{name}: {problem}"


def check_dashboard(cluster, prometheus):
    """Every query returns data, and every metric that a query or an alert names exists."""
    dashboard = json.loads((MONITORING / "dashboard.json").read_text())
    panels = [panel for panel in dashboard["panels"] if panel["type"] != "row"]
    queries = [target["expr"] for panel in panels for target in panel["targets"]]
    for variable in dashboard["templating"]["list"]:
        if variable["type"] == "query":
            selector, label = re.fullmatch(r"label_values\((.+), (\w+)\)", variable["query"]).groups()
            queries.append(f'{selector} and on ({label}) {{{label}!=""}}')
    for name, value in VARIABLES.items():
        queries = [query.replace(name, value) for query in queries]

    def empty_queries():
        # A rate needs traffic between two scrapes.
        send_traffic(cluster)
        return [query for query in queries if not prometheus.query(query)]

    wait_until_solved("data for every query", empty_queries)

    # One side of an `or` can name a metric that does not exist without making the result empty.
    expressions = queries + [rule["query"] for rule in prometheus.rules()]
    names = set(re.findall(r"\b(?:quorate|process)_\w+", " ".join(expressions)))
    # A metric that is declared may have no series in a healthy cluster.
    unknown = names - set(prometheus.get("label/__name__/values")) - set(prometheus.get("metadata"))
    assert not unknown, f"no node serves {unknown}"
    print(f"all {len(queries)} queries of {len(panels)} panels return data, and all {len(names)} metrics exist")


def test_a_healthy_cluster_under_load_fills_the_dashboard_and_has_no_alert(cluster, prometheus, start_cluster):
    source = start_cluster(nodes=1, topics={"orders": 1})
    source.run("produce", "orders", stdin="record\n")
    cluster.run("link", "create", "old", "--source", source.kafka_bootstrap, "--topics", "orders")

    since = time.monotonic()
    check_dashboard(cluster, prometheus)

    time.sleep(max(0, since + HEALTHY_SECONDS - time.monotonic()))
    seconds = int(time.monotonic() - since)
    alerts = prometheus.query(f"count_over_time(ALERTS[{seconds}s])")
    assert not alerts, f"a healthy cluster has alerts: {alerts}"
    failed = [(rule["name"], rule.get("lastError")) for rule in prometheus.rules() if rule["health"] != "ok"]
    assert not failed, f"these rules cannot be evaluated: {failed}"


def test_a_killed_node_fires_only_its_alerts_and_a_second_those_of_a_lost_quorum(cluster, prometheus):
    def kill(node, is_expected):
        killed_at = time.monotonic()
        cluster.kill(node)

        def unexpected_alerts():
            alerts = prometheus.alerts()
            return None if is_expected(alerts) else f"the alerts are {alerts}"

        wait_until_solved(f"the alerts for node {node}", unexpected_alerts)
        record_figure(f"time until the alerts for node {node}", time.monotonic() - killed_at, "s")

    node_down = {("QuorateNodeDown", cluster.addresses[3]): True, ("QuorateCriticalFinding", "node"): True}
    # The quorum cannot survive another failure now, which is worth a warning.
    warning = ("QuorateWarningFinding", "cluster")
    kill(3, lambda alerts: {alert: fires for alert, fires in alerts.items() if alert != warning} == node_down)

    no_quorum = [
        ("QuorateNoActiveController", None),
        ("QuoratePartitionsOffline", None),
        ("QuorateCriticalFinding", "cluster"),
    ]
    kill(2, lambda alerts: all(alerts.get(alert) for alert in no_quorum))
