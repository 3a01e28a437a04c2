"""A worker of Kafka Connect that copies a file into a topic, and the topic into another file."""

import json
import os
import subprocess
import time
import urllib.request
from pathlib import Path

from apache_kafka import java_command, write_properties
from harness import free_ports

TOPIC = "lines"
FILE = "org.apache.kafka.connect.file.FileStream"


class Worker:
    """A distributed worker, which keeps all its state in compacted topics. It is killed at the end."""

    def __init__(self, cluster, directory, replication_factor=3):
        self.url = f"http://127.0.0.1:{free_ports()}"
        settings = {
            "bootstrap.servers": cluster.kafka_bootstrap,
            "group.id": "connect",
            "key.converter": "org.apache.kafka.connect.storage.StringConverter",
            "value.converter": "org.apache.kafka.connect.storage.StringConverter",
            "config.storage.topic": "connect-configs",
            "offset.storage.topic": "connect-offsets",
            "status.storage.topic": "connect-status",
            **{f"{name}.storage.replication.factor": replication_factor for name in ["config", "offset", "status"]},
            "offset.flush.interval.ms": "500",
            # The next worker does not wait long for this one's tasks.
            "session.timeout.ms": "6000",
            "heartbeat.interval.ms": "2000",
            "scheduled.rebalance.max.delay.ms": "0",
            "listeners": self.url,
            "plugin.discovery": "service_load",
        }
        path = write_properties(f"{directory}/worker.properties", settings)
        self.command = java_command("org.apache.kafka.connect.cli.ConnectDistributed", path)

    def __enter__(self):
        self.process = subprocess.Popen(self.command)
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def create_connectors(self, lines):
        self.put("source", {"connector.class": f"{FILE}SourceConnector", "file": lines.source, "topic": TOPIC})
        self.put("sink", {"connector.class": f"{FILE}SinkConnector", "file": lines.sink, "topics": TOPIC})

    def put(self, connector, settings):
        """Creates a connector, once the worker answers."""
        request = urllib.request.Request(
            f"{self.url}/connectors/{connector}/config",
            json.dumps(settings).encode(),
            {"Content-Type": "application/json"},
            method="PUT",
        )
        deadline = time.monotonic() + 120
        while True:
            try:
                return urllib.request.urlopen(request, timeout=30).read()
            except OSError as error:
                assert time.monotonic() < deadline, error
                assert self.process.poll() is None, "the worker has ended"
                time.sleep(0.5)


class Lines:
    """Numbered lines that go in, and come out at the other end."""

    def __init__(self, directory):
        self.source, self.sink = f"{directory}/source", f"{directory}/sink"
        self.written = 0

    def write(self, seconds):
        """Writes about 1,000 lines a second."""
        for _ in range(seconds * 10):
            with open(self.source, "a") as file:
                file.writelines(f"{number}\n" for number in range(self.written, self.written + 100))
            self.written += 100
            time.sleep(0.1)

    def arrive(self):
        """Waits until all lines are there. Returns how many came again."""
        deadline = time.monotonic() + 120
        while True:
            numbers = []
            if os.path.exists(self.sink):
                # The last line may be incomplete.
                numbers = [int(line) for line in Path(self.sink).read_text().split("\n")[:-1]]
            if numbers and numbers[-1] == self.written - 1:
                break
            assert time.monotonic() < deadline, (len(numbers), self.written)
            time.sleep(0.2)
        next_new = 0
        for number in numbers:
            assert number <= next_new, f"line {next_new} is missing before {number}"
            next_new = max(next_new, number + 1)
        return len(numbers) - self.written
