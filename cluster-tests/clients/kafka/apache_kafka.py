"""The tools and the server of Apache Kafka, from the Java archives that `.ci/kafka` downloads."""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor

from harness import free_ports, run

JARS = os.environ["KAFKA_JARS"]


def java_command(main, *arguments):
    """Returns the command of one of Apache Kafka's tools."""
    return ["java", "-Xmx256m", "-cp", f"{JARS}/*", main, *arguments]


def java(main, *arguments, stdin=None):
    """Runs one of Apache Kafka's tools, which must succeed, and returns its output."""
    return run(java_command(main, *arguments), stdin)


def write_properties(path, settings):
    with open(path, "w") as file:
        file.writelines(f"{name}={value}\n" for name, value in settings.items())
    return path


class Kafka:
    """Apache Kafka in KRaft mode, with nodes that are both broker and controller.

    The constructor formats the data directories. The `with` block starts the nodes and kills them at its end."""

    def __init__(self, directory, nodes=1, settings=None, jvm_options=("-Xmx1g",), class_path=f"{JARS}/*"):
        self.directory = directory
        self.java = ["java", *jvm_options, "-cp", class_path]
        self.processes = {}
        self.files = {}

        # Each node's controller listens on the port above its broker's.
        ports = {node: free_ports(2) for node in range(1, nodes + 1)}
        self.at = ",".join(f"127.0.0.1:{port}" for port in ports.values())
        for node, port in ports.items():
            required = {
                "process.roles": "broker,controller",
                "node.id": node,
                "controller.quorum.voters": ",".join(f"{voter}@127.0.0.1:{at + 1}" for voter, at in ports.items()),
                "controller.listener.names": "CONTROLLER",
                "log.dirs": f"{directory}/kafka-{node}",
                "offsets.topic.replication.factor": nodes,
                "share.coordinator.state.topic.replication.factor": nodes,
            }
            path = f"{directory}/kafka-{node}.properties"
            self.files[node] = write_properties(path, required | self.listeners(node, port) | (settings or {}))

        with ThreadPoolExecutor() as executor:
            list(executor.map(self.format, self.files))

    def __enter__(self):
        for node in self.files:
            self.start(node)
        return self

    def __exit__(self, *_):
        for node in list(self.processes):
            self.kill(node)

    def listeners(self, node, port):
        """The settings of a node's listeners."""
        return {"listeners": f"PLAINTEXT://127.0.0.1:{port},CONTROLLER://127.0.0.1:{port + 1}"}

    def format(self, node):
        run([*self.java, "kafka.tools.StorageTool", "format", "--config", self.files[node], "--cluster-id", "MkU3OEVBNTcwNTJENDM2Qg"])

    def start(self, node):
        self.processes[node] = subprocess.Popen([*self.java, "kafka.Kafka", self.files[node]], stdout=subprocess.DEVNULL)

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
