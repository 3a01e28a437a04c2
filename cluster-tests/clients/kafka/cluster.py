"""A local cluster of the binary under test, and its command line. `.ci/kafka` sets the variables."""

import json
import os
import subprocess
import time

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

    def __init__(self, nodes=3, **variables):
        self.nodes, self.variables = nodes, variables

    def __enter__(self):
        command = [BINARY, "dev", "--nodes", str(self.nodes), "--base-port", str(BASE_PORT), "--output", "json"]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=os.environ | self.variables)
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

    def leader(self, topic, partition=0):
        described = json.loads(quorate("topic", "describe", topic, "--output", "json"))
        return described["partitions"][partition].get("leader")

    def controller(self):
        return json.loads(quorate("cluster", "status", "--output", "json"))["controller"]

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
    """Nodes of Apache Kafka. They are killed at the end."""

    def __init__(self, directory, nodes=1):
        # The controller's port is the next one.
        ports = {node: KAFKA_BASE_PORT + 2 * node for node in range(1, nodes + 1)}
        self.at = ",".join(f"127.0.0.1:{port}" for port in ports.values())
        self.files = []
        for node, port in ports.items():
            settings = {
                "process.roles": "broker,controller",
                "node.id": node,
                "controller.quorum.voters": ",".join(f"{voter}@127.0.0.1:{at + 1}" for voter, at in ports.items()),
                "listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}",
                "controller.listener.names": "CONTROLLER",
                "log.dirs": f"{directory}/kafka-{node}",
                "offsets.topic.replication.factor": nodes,
                "share.coordinator.state.topic.replication.factor": nodes,
            }
            self.files.append(write_properties(f"{directory}/kafka-{node}.properties", settings))

    def __enter__(self):
        for file in self.files:
            java("kafka.tools.StorageTool", "format", "--config", file, "--cluster-id", "MkU3OEVBNTcwNTJENDM2Qg")
        commands = (java_command("-Xmx1g", "kafka.Kafka", file) for file in self.files)
        self.processes = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
        return self

    def __exit__(self, *_):
        for process in self.processes:
            process.kill()
            process.wait()

    def tool(self, main, *arguments, stdin=None):
        return java(main, "--bootstrap-server", self.at, *arguments, stdin=stdin)
