"""Clusters, commands, ports and waits for the tests that are written in Python.

`Cluster` extends the fixture that the manual offers to users, so that every test also exercises that fixture."""

import contextlib
import importlib.util
import json
import os
import random
import resource
import socket
import subprocess
import time
import urllib.request
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
BINARY = os.environ["BINARY_UNDER_TEST"]
#: Below the ports that the kernel assigns to outgoing connections, so a port stays free while its server restarts.
PORTS = range(10_000, 32_768)
#: The number of lines from each node's log that a failed test shows.
LOG_LINES = 40
#: The deadline of a command. It suits a debug build on a busy machine.
COMMAND_SECONDS = 120

_next_port = random.choice(PORTS)


def _import_fixture():
    # Its file is called conftest.py, a name that pytest has already imported.
    spec = importlib.util.spec_from_file_location("quorate_fixture", ROOT / "proto/examples/testing/conftest.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    module.TIMEOUT_SECONDS = COMMAND_SECONDS
    return module


def free_ports(count=1):
    """Returns the first of `count` consecutive free ports. This process does not return them again."""
    global _next_port
    for _ in PORTS:
        first = _next_port if _next_port + count <= PORTS.stop else PORTS.start
        _next_port = first + count
        if all(_is_free(port) for port in range(first, _next_port)):
            return first
    raise RuntimeError(f"there are no {count} consecutive free ports")


def _is_free(port):
    with socket.socket() as probe:
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def wait_until(description, condition, seconds=60, interval=0.05):
    """Calls `condition` until it returns a true value, and returns that value."""
    deadline = time.monotonic() + seconds
    while not (value := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {seconds} s for {description}")
        time.sleep(interval)
    return value


def run(command, stdin=None, seconds=COMMAND_SECONDS, environment=None):
    """Runs a command, which must succeed, and returns its output. `stdin` is text or bytes."""
    if isinstance(stdin, str):
        stdin = stdin.encode()
    result = subprocess.run(list(map(str, command)), input=stdin or b"", capture_output=True, timeout=seconds, env=environment)
    if result.returncode != 0:
        output = (result.stdout + result.stderr).decode(errors="replace")
        raise RuntimeError(f"{command} exited with status {result.returncode}: {output}")
    return result.stdout.decode()


@contextlib.contextmanager
def child_process(command, **options):
    """Like `subprocess.Popen`, but kills the process at the end of the `with` block, so that a failed test cannot hang."""
    with subprocess.Popen(command, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def raise_open_file_limit():
    """Lets this process, and those that it starts afterward, open as many files as the system allows."""
    _, maximum = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (maximum, maximum))


def read_metrics(address):
    """Returns the value of each series of the node at HOST:PORT. The keys include the labels."""
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=60) as page:
        lines = page.read().decode().splitlines()
    samples = [line.rsplit(" ", 1) for line in lines if line and not line.startswith("#")]
    return {series: float(value) for series, value in samples}


def print_log(name, path):
    """Prints the end of a log file."""
    lines = Path(path).read_text(errors="replace").splitlines()
    print(f"The log of {name} ends with:", *lines[-LOG_LINES:], sep="\n")


class Cluster(_import_fixture().QuorateCluster):
    """`quorate dev` of the binary under test, on free ports."""

    def __init__(self, nodes=3, topics=None, flags=(), environment=None, binary=BINARY):
        super().__init__(nodes, topics, flags, {"TEST_QUORATE_BINARY": binary, **(environment or {})})

    def command(self, *arguments):
        """Returns a command of Quorate that addresses the running nodes, for a test that runs it itself."""
        credentials = ["--tls-dir", self.security["tls_dir"]] if self.security else []
        addresses = [address for node, address in self.addresses.items() if node not in self._stopped_nodes]
        return [self._binary, *map(str, arguments), "--bootstrap", ",".join(addresses), *credentials]

    def run(self, *arguments, stdin=None):
        """Runs a command of Quorate, which must succeed, and returns its output."""
        if stdin is None:
            return super().run(*map(str, arguments))
        return run(self.command(*arguments), stdin, environment=self._environment)

    def json(self, *arguments):
        """Like `run`, but requests JSON and parses it."""
        return json.loads(self.run(*arguments, "--output", "json"))

    def start(self, node):
        """Starts a node that was killed."""
        self._act("start", node)
        self._stopped_nodes.discard(node)

    def pids(self):
        """Returns the process IDs of the running nodes."""
        return [int(pid) for pid in run(["pgrep", "--parent", self._process.pid]).split()]

    def status(self, *options):
        """Returns the output of `quorate cluster status`, whose exit status only reports the cluster's health."""
        command = self.command("cluster", "status", *options)
        return subprocess.run(command, stdout=subprocess.PIPE, text=True, env=self._environment, timeout=COMMAND_SECONDS).stdout

    def controller(self):
        """Returns the active controller, or `None` during an election."""
        return json.loads(self.status("--output", "json")).get("controller")

    def leaders(self, topic):
        """Returns the leader of each partition, or `None` for a partition that has none."""
        return [partition.get("leader") for partition in self.json("topic", "describe", topic)["partitions"]]

    def wait_in_sync(self, topic, replicas=3):
        """Waits until every partition of the topic has this many in-sync replicas."""

        def is_in_sync():
            partitions = self.json("topic", "describe", topic)["partitions"]
            return all(len(partition["isr"]) == replicas for partition in partitions)

        wait_until(f"the replicas of {topic} to be in sync", is_in_sync)

    def print_logs(self):
        """Prints the end of each node's log."""
        for node in self.addresses:
            print_log(f"node {node}", f"{self.directory}/node-{node}.log")
