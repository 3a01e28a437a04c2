"""Every client reads a mirror that ends with a filler, reaches its end, cannot write to it, and continues after the promotion
(LK-5, LK-7)."""

import contextlib
import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from harness import child_process, run, wait_until
from java_programs import java_program
from link_source import write

HERE = Path(__file__).parent
TOPIC = "orders"
# The suffix -848 selects the new group protocol.
LIBRARIES = ["java", "java-848", "librdkafka", "librdkafka-848", "kafka-python", "aiokafka", "pykafka", "franz-go", "kafkajs"]


def client_command(library):
    if library.startswith("java"):
        return [*java_program("MirrorClient"), "consumer" if library == "java-848" else "classic"]
    if library == "franz-go":
        return [os.environ["FRANZ_GO_MEMBER"], "mirror"]
    if library == "kafkajs":
        return ["node", HERE / "kafkajs" / "mirror-client.js"]
    return [sys.executable, HERE / "mirror_client.py", library]


class Client:
    """A process that behaves like mirror_client.py, and what it has printed. Its group is named after its library."""

    def __init__(self, stack, library, at):
        self.library = library
        self.records, self.outcomes = [], []
        command = [*client_command(library), at, TOPIC, library]
        self.process = stack.enter_context(child_process(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        threading.Thread(target=self.follow, daemon=True).start()

    def follow(self):
        for line in self.process.stdout:
            if line.startswith("record"):
                _, offset, value = line.split()
                self.records.append((int(offset), value))
            else:
                self.outcomes.append(line.strip())

    def wait_for(self, description, condition):
        def is_met():
            assert self.process.poll() is None, f"{self.library} has ended"
            return condition()

        wait_until(f"{self.library} to {description}", is_met, 120)

    def check_reads(self, records):
        self.wait_for(f"read {records}", lambda: len(self.records) >= len(records))
        assert self.records == records, self.library

    def write(self, value):
        """Returns `written`, or `refused` and the error."""
        print(value, file=self.process.stdin, flush=True)
        self.wait_for("write", lambda: self.outcomes)
        return self.outcomes.pop()


def write_transaction(producer, values, commits):
    producer.begin_transaction()
    write(producer, TOPIC, values)
    if commits:
        producer.commit_transaction()
    else:
        producer.abort_transaction()


def committed_offsets(cluster, group):
    return [it["committed"] for it in cluster.json("group", "describe", group)["offsets"]]


@pytest.mark.nightly
def test_every_client_reads_a_mirror_and_writes_only_after_the_promotion(shared_source, prepare_link):
    source = shared_source
    source.create_topic(TOPIC)
    producer = source.producer({"transactional.id": "orders"})
    write_transaction(producer, "ab", commits=True)
    write_transaction(producer, "xx", commits=False)
    source.delete_records(TOPIC, 0, before=1)

    link = prepare_link(source)
    cluster = link.cluster
    link.create(TOPIC)
    link.sync()

    with contextlib.ExitStack() as stack:
        clients = [Client(stack, library, cluster.kafka_bootstrap) for library in LIBRARIES]

        def check_all_reach(end, records):
            for client in clients:
                client.check_reads(records)
                # The message formats of PyKafka have no markers, so it cannot commit an offset after one.
                offset = records[-1][0] + 1 if client.library == "pykafka" else end
                client.wait_for(f"commit offset {offset}", lambda: committed_offsets(cluster, client.library) == [offset])

            expected = [value for _, value in records]
            assert run(["kcat", "-b", cluster.kafka_bootstrap, "-C", "-t", TOPIC, "-e", "-q"]).split() == expected
            assert cluster.run("consume", TOPIC, "--from", "beginning", "--exit-at-end").split() == expected

        check_all_reach(6, [(1, "b")])

        # The clients get a filler alone, and then one after a record.
        write_transaction(producer, "xx", commits=False)
        link.sync()
        check_all_reach(9, [(1, "b")])
        write_transaction(producer, "c", commits=True)
        records = [(1, "b"), (9, "c")]
        check_all_reach(11, records)

        for client in clients:
            outcome = client.write("refused")
            assert re.match("refused.*(policy|44)", outcome, re.IGNORECASE), f"{client.library}: {outcome}"
        with pytest.raises(RuntimeError, match="Policy violation"):
            run(["kcat", "-b", cluster.kafka_bootstrap, "-P", "-t", TOPIC], "refused\n")
        with pytest.raises(RuntimeError, match=f"link.*{link.NAME}"):
            cluster.run("produce", TOPIC, stdin="refused\n")

        link.promote()
        for client in clients:
            assert client.write(client.library) == "written", client.library
        run(["kcat", "-b", cluster.kafka_bootstrap, "-P", "-t", TOPIC], "kcat\n")
        cluster.run("produce", TOPIC, stdin="quorate\n")
        records += enumerate([*LIBRARIES, "kcat", "quorate"], start=11)
        check_all_reach(records[-1][0] + 1, records)
