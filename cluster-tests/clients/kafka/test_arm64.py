"""A node for arm64, which runs under QEMU, works with nodes for x86-64 and with their files. `.ci/arm64` runs this."""

import contextlib
import json
import os
import signal

import pytest
from harness import BINARY, COMMAND_SECONDS, child_process, free_ports, print_log, run, wait_until
from tiers import record_figure
from writers import PARTITIONS, TOPIC, AioKafka, Confluent, KafkaPython, check_stored_once

pytestmark = pytest.mark.long

#: The C library for arm64 that comes with Debian's cross compiler.
ARM64_LIBRARIES = "/usr/aarch64-linux-gnu"


def executable(architecture):
    if architecture == "arm64":
        return ["qemu-aarch64-static", "-L", ARM64_LIBRARIES, os.environ["ARM64_BINARY"]]
    return [BINARY]


class Node:
    """The ports and the data directory of a node, which can run with either architecture."""

    def __init__(self, node_id, directory):
        port = free_ports(2)
        self.id = node_id
        self.address = f"127.0.0.1:{port}"
        self.internal_address = f"127.0.0.1:{port + 1}"
        self.data_directory = directory / f"node-{node_id}"
        self.log = directory / f"node-{node_id}.log"

    @contextlib.contextmanager
    def running(self, architecture, controllers):
        """Runs the node during the `with` block, and then kills it with SIGKILL."""
        settings = {
            "QUORATE_NODE_ID": str(self.id),
            "QUORATE_DATA_DIR": str(self.data_directory),
            "QUORATE_LISTEN": self.address,
            "QUORATE_INTERNAL_LISTEN": self.internal_address,
            "QUORATE_KAFKA_LISTEN": "none",
            "QUORATE_CONTROLLERS": ",".join(f"{node.id}@{node.internal_address}" for node in controllers),
        }
        command = [*executable(architecture), "server"]
        with self.log.open("a") as log, child_process(command, env=os.environ | settings, stdout=log, stderr=log) as process:
            try:
                yield process
            except BaseException:
                print_log(f"node {self.id}", self.log)
                raise

    def run(self, *arguments):
        return run([BINARY, *arguments, "--bootstrap", self.address])

    def wait_until_ready(self):
        self.run("healthcheck", "--wait", "--timeout", "100s")

    def partitions(self):
        return json.loads(self.run("topic", "describe", TOPIC, "--output", "json"))["partitions"]

    def leaders(self):
        return [partition.get("leader") for partition in self.partitions()]


def wait_for_records(writers):
    """Waits until each writer has about 500 further acknowledgments, and some in every partition."""
    for writer in writers:
        count = len(writer.acknowledged) + 500
        wait_until(f"{type(writer).__name__} to write", lambda: writer.errors or len(writer.acknowledged) >= count)
        writer.wait_for_writes()


def test_an_arm64_node_leads_partitions_and_loses_nothing_when_it_is_killed(tmp_path):
    nodes = [Node(node_id, tmp_path) for node_id in (1, 2, 3)]
    x86_node, _, arm64_node = nodes
    bootstrap = ",".join(node.address for node in nodes)
    writers = [kind(bootstrap) for kind in (Confluent, KafkaPython, AioKafka)]

    def write_while_arm64_leads():
        def leads_its_share():
            is_in_sync = all(len(partition["isr"]) == len(nodes) for partition in x86_node.partitions())
            return is_in_sync and x86_node.leaders().count(arm64_node.id) == PARTITIONS // len(nodes)

        wait_until("the arm64 node to lead its partitions", leads_its_share, COMMAND_SECONDS)
        wait_for_records(writers)
        assert leads_its_share()

    with contextlib.ExitStack() as stack:
        for node in nodes[:2]:
            stack.enter_context(node.running("x86-64", nodes))
        process = stack.enter_context(arm64_node.running("arm64", nodes))
        for node in nodes:
            node.wait_until_ready()
        x86_node.run("topic", "create", TOPIC, "--partitions", PARTITIONS)

        with contextlib.ExitStack() as writing:
            for writer in writers:
                writing.enter_context(writer)
            write_while_arm64_leads()

            process.kill()
            wait_until("new leaders", lambda: not {arm64_node.id, None} & set(x86_node.leaders()))
            wait_for_records(writers)

            stack.enter_context(arm64_node.running("arm64", nodes))
            write_while_arm64_leads()

        check_stored_once(bootstrap, writers)
    record_figure("acknowledged records", sum(len(writer.acknowledged) for writer in writers), "records")


@pytest.mark.parametrize("stop_signal", [signal.SIGTERM, signal.SIGKILL], ids=["stopped", "killed"])
@pytest.mark.parametrize("architectures", [("x86-64", "arm64"), ("arm64", "x86-64")], ids=" to ".join)
def test_a_data_directory_opens_on_the_other_architecture(tmp_path, architectures, stop_signal):
    # A single node has no replica from which it could fetch what it fails to read.
    node = Node(1, tmp_path)
    writers = []
    for architecture in architectures:
        with node.running(architecture, [node]) as process:
            node.wait_until_ready()
            if not writers:
                node.run("topic", "create", TOPIC, "--partitions", PARTITIONS)

            with Confluent(node.address) as writer:
                wait_for_records([writer])
            writers.append(writer)
            check_stored_once(node.address, writers)

            process.send_signal(stop_signal)
            assert process.wait(COMMAND_SECONDS) == (0 if stop_signal == signal.SIGTERM else -stop_signal)
