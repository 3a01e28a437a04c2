"""A pytest fixture that gives each test a Quorate cluster of its own. Install it with the wheel of a release, in which
this file is the module `pytest_quorate`, or copy this file into your test directory.

    @pytest.mark.quorate(topics={"orders": 3})
    def test_orders(quorate):
        producer = Producer({"bootstrap.servers": quorate.kafka_bootstrap})
        quorate.kill(quorate.leader("orders", 0))

It runs the program that TEST_QUORATE_BINARY names, or else the one in the wheel, or else `quorate` from the PATH.
"""

import importlib.metadata
import json
import os
import subprocess
import time

import pytest

TIMEOUT_SECONDS = 60


class QuorateCluster:
    """A running `quorate dev` on free ports. Its nodes are numbered from 1."""

    #: In its own session, `quorate dev` can clean up even if the whole process group of the tests is killed.
    has_own_session = True

    def __init__(self, nodes=3, topics=None, flags=(), environment=None):
        """Starts the cluster, and waits until the topics have leaders.

        `topics` maps names to numbers of partitions. `flags` are added to `quorate dev`, and `environment` holds further
        variables, such as node settings.
        """
        # Variables such as QUORATE_BOOTSTRAP and QUORATE_TLS_DIR are meant for another cluster.
        self._environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self._environment.update(environment or {})
        self._binary = self._environment.get("TEST_QUORATE_BINARY") or _default_binary()
        self._stopped_nodes = set()

        command = [self._binary, "dev", f"--nodes={nodes}", "--base-port=0", "--exit-with-parent", "--output=json"]
        command += [f"--topic={name}:{partitions}" for name, partitions in (topics or {}).items()]
        command += flags
        # The pipe to standard input closes when this process ends, which stops the cluster.
        self._process = subprocess.Popen(
            command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=self._environment,
            start_new_session=self.has_own_session,
        )
        try:
            status = {}
            for line in self._process.stdout:
                status.update(json.loads(line))
                if "ready" in status:
                    break
            else:
                raise RuntimeError("`quorate dev` exited before the cluster was ready; see its standard error")
        except BaseException:
            self.close()
            raise

        #: The HOST:PORT of each node for gRPC and HTTP clients, by node ID.
        self.addresses = dict(enumerate(status["ready"], start=1))
        #: The same addresses, separated by commas.
        self.bootstrap = ",".join(status["ready"])
        #: The value of `bootstrap.servers` for Kafka clients.
        self.kafka_bootstrap = ",".join(status["kafka"])
        #: The temporary directory with the data and with the log files, `node-N.log`.
        self.directory = status["data"]
        #: With the flag `--secure`, the credentials for clients. Otherwise `None`.
        self.security = status.get("security")
        if self.security:
            self._environment["QUORATE_TLS_DIR"] = self.security["tls_dir"]

    def kill(self, node):
        """Kills a node with SIGKILL, like a crash."""
        self._act("kill", node)
        self._stopped_nodes.add(node)

    def pause(self, node):
        """Freezes a node. Its connections stay open, like those of an unreachable machine."""
        self._act("pause", node)
        self._stopped_nodes.add(node)

    def resume(self, node):
        """Lets a paused node continue."""
        self._act("resume", node)
        self._stopped_nodes.discard(node)

    def restart(self, node):
        """Starts a node again with its data and its ports. If it is up, it is first stopped cleanly."""
        self._act("restart", node)
        self._stopped_nodes.discard(node)

    def leader(self, topic, partition):
        """Returns the node that leads a partition. Waits for the election if the leader was killed or paused."""

        def running_leader():
            description = json.loads(self.run("topic", "describe", topic, "--output=json"))
            leader = description["partitions"][partition]["leader"]
            return None if leader in self._stopped_nodes else leader

        return _wait_for(f"a leader of partition {partition} of {topic}", running_leader)

    def wait_until_healthy(self):
        """Waits until every node is ready and every replica is in sync, so that another node can fail."""

        def is_healthy():
            for address in self.addresses.values():
                self._run("healthcheck", f"--bootstrap={address}")
            status = json.loads(self.run("cluster", "status", "--output=json"))
            return status["under_replicated_partitions"] == 0

        _wait_for("all replicas to be in sync", is_healthy)

    def run(self, *arguments):
        """Runs a command such as `run("topic", "list")` against the running nodes, and returns its output."""
        addresses = [address for node, address in self.addresses.items() if node not in self._stopped_nodes]
        return self._run(*arguments, "--bootstrap=" + ",".join(addresses))

    def close(self):
        """Stops the nodes and removes their data."""
        self._process.terminate()
        self._process.wait(TIMEOUT_SECONDS)
        self._process.stdin.close()
        self._process.stdout.close()

    def __enter__(self):
        return self

    def __exit__(self, *exception):
        self.close()

    def _act(self, action, node):
        self._run("dev", action, str(node), f"--data-dir={self.directory}")

    def _run(self, *arguments):
        result = subprocess.run(
            [self._binary, *arguments],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            env=self._environment,
            timeout=TIMEOUT_SECONDS,
        )
        if result.returncode != 0:
            raise RuntimeError(f"`quorate {' '.join(arguments)}` failed: {result.stdout}{result.stderr}")
        return result.stdout


def _default_binary():
    """Finds the wheel's program, which is not in the PATH unless its virtual environment is activated."""
    for distribution in importlib.metadata.distributions(name="pytest-quorate"):
        for file in distribution.files or []:
            if file.name == "quorate":
                return str(file.locate())
    return "quorate"


def _wait_for(description, attempt):
    """Repeats `attempt` until it returns a true value, and returns that."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    last_error = None
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except RuntimeError as error:
            last_error = error
        time.sleep(0.05)
    raise TimeoutError(f"waited {TIMEOUT_SECONDS} s for {description}") from last_error


def pytest_configure(config):
    config.addinivalue_line("markers", "quorate(nodes, topics, flags, environment): the options of the `quorate` fixture")


@pytest.fixture
def quorate(request):
    """A new cluster with the options of the test's `quorate` marker."""
    marker = request.node.get_closest_marker("quorate")
    with QuorateCluster(*marker.args, **marker.kwargs) if marker else QuorateCluster() as cluster:
        yield cluster
