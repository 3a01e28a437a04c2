#!/usr/bin/env python3
"""Tests the files in deploy/monitoring (OPS-47, OPS-48). `.ci/monitoring` runs this script.

1. `promtool test rules` passes, every alert fires in one of its cases, and every runbook is a section of the manual.
2. Prometheus scrapes a secure cluster of three nodes under load, as a user who may only describe the cluster.
3. Every query of the dashboard returns data, and every metric that a query or an alert names exists.
4. No alert is even pending while the cluster is healthy.
5. A killed node fires its alerts and no others. A second one fires those of a lost quorum.

Prometheus runs with the shipped configuration and rules, except for paths, addresses and durations. The cases of step 1
check the real durations.

Environment: BINARY_UNDER_TEST is required, and `prometheus` and `promtool` must be in the PATH.
"""

import contextlib
import json
import math
import os
import random
import re
import signal
import socket
import ssl
import struct
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.parse
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.dont_write_bytecode = True
sys.path.insert(0, str(ROOT / "cluster-tests/docs"))
import references  # noqa: E402

MONITORING = ROOT / "deploy/monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
BINARY = os.environ["BINARY_UNDER_TEST"]
DEADLINE_SECONDS = 60
# The minimum time for which the healthy cluster is observed. It covers several evaluations of the rules.
HEALTHY_SECONDS = 6
# The values that Grafana would give the dashboard's variables.
VARIABLES = {"$job": "quorate", "$instance": ".+", "$__rate_interval": "1m"}


def eventually(what, find_problem):
    """Waits until `find_problem` returns nothing. At the deadline, fails with what it returned last."""
    deadline = time.monotonic() + DEADLINE_SECONDS
    while problem := find_problem():
        assert time.monotonic() < deadline, f"waited {DEADLINE_SECONDS} s for {what}: {problem}"
        time.sleep(0.25)


def free_ports(count):
    """Returns the first of `count` consecutive free ports, below the range from which the kernel assigns ports."""
    for first in random.sample(range(10_000, 20_000, count), 20):
        with contextlib.suppress(OSError):
            for port in range(first, first + count):
                socket.create_server(("127.0.0.1", port)).close()
            return first
    raise OSError("there are no free ports")


@contextlib.contextmanager
def running(command, log, env=None):
    """Runs a server for the duration of the block, and prints the end of its output if the block fails."""
    with log.open("w") as output:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, env=env)
    try:
        yield
    except Exception:
        # `quorate dev` prints a password, which must not reach the output of CI (SEC-29).
        lines = [line for line in log.read_text().splitlines() if "password" not in line.lower()]
        print(f"the end of {log.name}:", *lines[-20:], sep="\n")
        raise
    finally:
        # There is nothing to save, and the nodes of `quorate dev` end with it.
        process.kill()
        process.wait()


class Cluster:
    def __init__(self, directory, port):
        self.directory = directory
        self.port = port
        self.addresses = [f"127.0.0.1:{port + 10 * index}" for index in range(3)]
        self.credentials = directory / "prometheus"
        self.env = {
            **os.environ,
            "TMPDIR": str(directory),
            "QUORATE_BOOTSTRAP": ",".join(self.addresses),
        }

    @contextlib.contextmanager
    def run(self):
        log = self.directory / "quorate.log"
        data = self.directory / "data"
        with running([BINARY, "dev", "--secure", "--base-port", str(self.port), "--data-dir", data], log, self.env):
            eventually("the cluster", lambda: "ready: " not in log.read_text())
            self.env["QUORATE_TLS_DIR"] = str(data / "certs/admin")

            self.quorate("user", "create", "prometheus", "--folder", self.credentials)
            self.quorate("acl", "allow", "prometheus", "--describe", "--cluster")
            _, password = (self.credentials / "login").read_text().split(":", 1)
            (self.credentials / "password").write_text(password)
            # The nodes need a moment to find the store's marker.
            eventually("a topic with remote storage", self.create_remote_topic)
            yield

    def create_remote_topic(self):
        """Returns the error, if any."""
        try:
            self.quorate("topic", "create", "archive", "--config", "remote.storage.enable=true")
        except AssertionError as error:
            return str(error)
        return None

    def quorate(self, *arguments, records=""):
        result = subprocess.run(
            [BINARY, *arguments], input=records, env=self.env, text=True, capture_output=True, timeout=DEADLINE_SECONDS
        )
        assert result.returncode == 0, f"quorate {arguments}: {result.stderr}"

    def send_traffic(self):
        """Does a little of everything that the dashboard shows."""
        self.quorate("produce", "demo", "--transaction", records="record\n" * 100)
        self.quorate("consume", "demo", "--group", "readers", "--from", "beginning", "--exit-at-end")
        self.quorate("consume", "demo", "--queue", "workers", "--from", "beginning", "--exit-at-end")

        context = ssl.create_default_context(cafile=self.credentials / "ca.crt")
        connection = socket.create_connection(("127.0.0.1", self.port + 2), DEADLINE_SECONDS)
        with context.wrap_socket(connection, server_hostname="127.0.0.1") as kafka:
            # An ApiVersions request of version 0: the size, API key, version, correlation ID and an empty client ID.
            kafka.sendall(struct.pack(">ihhih", 10, 18, 0, 1, 0))
            assert kafka.recv(4), "the Kafka port did not respond"


class Prometheus:
    def __init__(self, directory, port):
        self.directory = directory
        self.address = f"127.0.0.1:{port}"

    @contextlib.contextmanager
    def run(self, cluster):
        config = (MONITORING / "prometheus.yml").read_text()
        config = config.replace("/etc/prometheus/quorate", str(cluster.credentials)).replace("15s", "2s")
        config = re.sub(r"targets: .*", f"targets: {json.dumps(cluster.addresses)}", config)
        (self.directory / "prometheus.yml").write_text(config)
        (self.directory / "alerts.yml").write_text(re.sub(r"\bfor: \w+", "for: 2s", RULES))

        command = [
            "prometheus",
            f"--config.file={self.directory}/prometheus.yml",
            f"--storage.tsdb.path={self.directory}/tsdb",
            f"--web.listen-address={self.address}",
        ]
        log = self.directory / "prometheus.log"
        with running(command, log):
            eventually("Prometheus", lambda: "Server is ready" not in log.read_text())
            yield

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


def check_rule_files():
    subprocess.run(["promtool", "test", "rules", MONITORING / "alerts.test.yml"], check=True)

    cases = (MONITORING / "alerts.test.yml").read_text()
    alerts = RULES.split("- alert: ")[1:]
    for alert in alerts:
        name = alert.split()[0]
        assert f'alertname="{name}"' in cases, f"{name} fires in no case of alerts.test.yml"
        runbook = re.search(r"runbook: (\S+#\S+)", alert)
        assert runbook, f"{name} names no section of the manual"
        problem = references.problem_with_link(ROOT / "README.md", runbook[1])
        assert not problem, f"{name}: {problem}"
    print(f"each of {len(alerts)} alerts fires in promtool and links to the manual")


def check_dashboard(cluster, prometheus):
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
        cluster.send_traffic()
        return [query for query in queries if not prometheus.query(query)]

    eventually("data for every query", empty_queries)

    # One side of an `or` can name a metric that does not exist without making the result empty.
    expressions = queries + [rule["query"] for rule in prometheus.rules()]
    names = set(re.findall(r"\b(?:quorate|process)_\w+", " ".join(expressions)))
    # A metric that is declared may have no series in a healthy cluster.
    unknown = names - set(prometheus.get("label/__name__/values")) - set(prometheus.get("metadata"))
    assert not unknown, f"no node serves {unknown}"
    print(f"all {len(queries)} queries of {len(panels)} panels return data, and all {len(names)} metrics exist")


def check_healthy(prometheus, since):
    time.sleep(max(0, since + HEALTHY_SECONDS - time.monotonic()))
    seconds = int(time.monotonic() - since)
    alerts = prometheus.query(f"count_over_time(ALERTS[{seconds}s])")
    assert not alerts, f"a healthy cluster has alerts: {alerts}"
    failed = [(rule["name"], rule.get("lastError")) for rule in prometheus.rules() if rule["health"] != "ok"]
    assert not failed, f"these rules cannot be evaluated: {failed}"
    print(f"a healthy cluster had no pending or firing alert for {seconds} s")


def check_failures(cluster, prometheus):
    def kill(node, is_expected):
        killed_at = time.monotonic()
        cluster.quorate("dev", "kill", str(node))

        def unexpected_alerts():
            alerts = prometheus.alerts()
            return None if is_expected(alerts) else f"the alerts are {alerts}"

        eventually(f"the alerts for node {node}", unexpected_alerts)
        names = sorted({name for (name, _), is_firing in prometheus.alerts().items() if is_firing})
        print(f"{time.monotonic() - killed_at:.1f} s after node {node} was killed: {', '.join(names)}")

    node_down = {("QuorateNodeDown", cluster.addresses[2]): True, ("QuorateCriticalFinding", "node"): True}
    # The quorum cannot survive another failure now, which is worth a warning.
    warning = ("QuorateWarningFinding", "cluster")
    kill(3, lambda alerts: {alert: fires for alert, fires in alerts.items() if alert != warning} == node_down)

    no_quorum = [
        ("QuorateNoActiveController", None),
        ("QuoratePartitionsOffline", None),
        ("QuorateCriticalFinding", "cluster"),
    ]
    kill(2, lambda alerts: all(alerts.get(alert) for alert in no_quorum))


def main():
    # Stop the servers also when CI ends this script.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    check_rule_files()

    with tempfile.TemporaryDirectory(prefix="quorate-monitoring-", ignore_cleanup_errors=True) as directory:
        port = free_ports(40)
        cluster = Cluster(Path(directory), port)
        prometheus = Prometheus(Path(directory), port + 30)
        with cluster.run(), prometheus.run(cluster):
            eventually("a scrape of every node", prometheus.unhealthy_targets)
            eventually("the first rules to see the nodes", lambda: prometheus.query("ALERTS"))
            healthy_since = time.monotonic()

            check_dashboard(cluster, prometheus)
            check_healthy(prometheus, healthy_since)
            check_failures(cluster, prometheus)


if __name__ == "__main__":
    main()
