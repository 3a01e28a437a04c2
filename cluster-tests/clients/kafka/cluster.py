"""A local cluster of the binary under test, and its command line. `.ci/kafka` sets the variables."""

import asyncio
import json
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

import wire

BINARY = os.environ["BINARY_UNDER_TEST"]
JARS = os.environ["KAFKA_JARS"]
BASE_PORT = 17570
KAFKA_BASE_PORT = 17630


def quorate(*arguments, stdin=None):
    """Runs a command of Quorate, which must succeed. Returns its output."""
    return run(quorate_command(*arguments), stdin)


def quorate_command(*arguments):
    nodes = ",".join(f"127.0.0.1:{BASE_PORT + 10 * place}" for place in range(3))
    return [BINARY, *map(str, arguments), "--bootstrap", nodes]


def java_command(main, *arguments):
    """The command of one of Apache Kafka's tools."""
    return ["java", "-Xmx256m", "-cp", f"{JARS}/*", main, *arguments]


def java(main, *arguments, stdin=None):
    """Runs one of Apache Kafka's tools, which must succeed. Returns its output."""
    return run(java_command(main, *arguments), stdin)


def run(command, stdin=None):
    if stdin is not None and not isinstance(stdin, bytes):
        stdin = stdin.encode()
    done = subprocess.run(command, input=stdin, capture_output=True, timeout=120)
    if done.returncode != 0:
        raise RuntimeError(f"{command} failed: {done.stdout.decode()}{done.stderr.decode()}")
    return done.stdout.decode()


class Cluster:
    """Nodes with these environment variables. They end with the `with` block."""

    def __init__(self, nodes=3, stderr=None, binary=BINARY, **variables):
        self.nodes, self.variables = nodes, variables
        self.stderr = stderr
        self.binary = binary

    def __enter__(self):
        command = [self.binary, "dev", "--nodes", str(self.nodes), "--base-port", str(BASE_PORT), "--output", "json"]
        environment = os.environ | self.variables
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=self.stderr, text=True, env=environment)
        first, ready = (json.loads(self.process.stdout.readline()) for _ in range(2))
        self.data = first["data"]
        self.kafka = ",".join(ready["kafka"])
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait(timeout=60)

    def control(self, action, node):
        """Kills, starts, pauses or resumes a node."""
        quorate("dev", action, str(node))

    def pids(self):
        """The process ids of the running nodes."""
        return [int(pid) for pid in run(["pgrep", "--parent", str(self.process.pid)]).split()]

    def leader(self, topic, partition=0):
        described = json.loads(quorate("topic", "describe", topic, "--output", "json"))
        return described["partitions"][partition].get("leader")

    def controller(self):
        """The active controller, or None during an election. The command's exit status only reports the cluster's health."""
        status = subprocess.run(quorate_command("cluster", "status", "--output", "json"), stdout=subprocess.PIPE, timeout=120)
        return json.loads(status.stdout).get("controller")

    def coordinator(self, group):
        """The node that coordinates a group, which need not exist."""
        nodes = self.kafka.split(",")
        return nodes.index(asyncio.run(wire.coordinator(nodes, group))) + 1

    def wait_in_sync(self, topic):
        """Waits until every partition has all of its replicas in sync."""
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            described = json.loads(quorate("topic", "describe", topic, "--output", "json"))
            if all(len(part["isr"]) == 3 for part in described["partitions"]):
                return
            time.sleep(0.2)
        raise RuntimeError(f"{topic} is not in sync: {described}")


def write_properties(path, settings):
    with open(path, "w") as file:
        file.writelines(f"{name}={value}\n" for name, value in settings.items())
    return path


class Kafka:
    """Apache Kafka in KRaft mode, with nodes that are both broker and controller.

    The constructor formats the data directories. The `with` block starts the nodes and kills them at its end."""

    def __init__(self, directory, nodes=1, settings=None, jvm_options=("-Xmx1g",)):
        self.directory = directory
        self.jvm_options = jvm_options
        self.processes = {}
        self.files = {}

        # Each node's controller listens on the port above its broker's.
        ports = {node: KAFKA_BASE_PORT + 2 * node for node in range(1, nodes + 1)}
        self.at = ",".join(f"127.0.0.1:{port}" for port in ports.values())
        for node, port in ports.items():
            required = {
                "process.roles": "broker,controller",
                "node.id": node,
                "controller.quorum.voters": ",".join(f"{voter}@127.0.0.1:{at + 1}" for voter, at in ports.items()),
                "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}",
                "controller.listener.names": "CONTROLLER",
                "log.dirs": f"{directory}/kafka-{node}",
                "offsets.topic.replication.factor": nodes,
                "share.coordinator.state.topic.replication.factor": nodes,
            }
            self.files[node] = write_properties(f"{directory}/kafka-{node}.properties", required | (settings or {}))

        with ThreadPoolExecutor() as executor:
            list(executor.map(self.format, self.files))

    def __enter__(self):
        for node in self.files:
            self.start(node)
        return self

    def __exit__(self, *_):
        for node in list(self.processes):
            self.kill(node)

    def format(self, node):
        java("kafka.tools.StorageTool", "format", "--config", self.files[node], "--cluster-id", "MkU3OEVBNTcwNTJENDM2Qg")

    def start(self, node):
        command = ["java", *self.jvm_options, "-cp", f"{JARS}/*", "kafka.Kafka", self.files[node]]
        self.processes[node] = subprocess.Popen(command, stdout=subprocess.DEVNULL)

    def kill(self, node):
        process = self.processes.pop(node)
        process.kill()
        process.wait()

    def pids(self):
        """The process ids of the running nodes."""
        return [process.pid for process in self.processes.values()]

    def controller(self):
        """The active controller, according to the Raft state that a running node has stored."""
        node = next(iter(self.processes))
        with open(f"{self.directory}/kafka-{node}/__cluster_metadata-0/quorum-state") as file:
            return json.load(file)["leaderId"]

    def tool(self, main, *arguments, stdin=None):
        return java(main, "--bootstrap-server", self.at, *arguments, stdin=stdin)
