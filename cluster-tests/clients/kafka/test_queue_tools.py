"""Apache Kafka's tools read from a queue, and show and change it."""

import pytest
from consumers import Java, table
from queue_workers import ENVIRONMENT, Queue
from wire import coordinator_node

TOOLS = "org.apache.kafka.tools"
NAME = "administered"
PARTITIONS = 3
RECORDS = 12

pytestmark = pytest.mark.quorate(environment=ENVIRONMENT)


class Tools:
    """Runs the tools in the JVM of Consumers.java."""

    def __init__(self, java):
        self.java = java
        self.run = java.run

    def share_groups(self, *arguments, status=0):
        return self.run(f"{TOOLS}.consumer.group.ShareGroupCommand", "--timeout", 30_000, *arguments, status=status)

    def describe(self, *options):
        return table(self.share_groups("--describe", "--group", NAME, *options))

    def offsets(self):
        """The start offset and the lag of each partition."""
        rows = self.describe("--offsets")
        assert [(row["TOPIC"], row["PARTITION"]) for row in rows] == [(NAME, str(it)) for it in range(PARTITIONS)], rows
        return [(int(row["START-OFFSET"]), int(row["LAG"])) for row in rows]

    def configs(self, *arguments, status=0):
        return self.run("kafka.admin.ConfigCommand", "--entity-type", "groups", "--entity-name", NAME, *arguments, status=status)

    def consume(self, count, *options):
        source = ["--topic", NAME, "--group", NAME, "--max-messages", count, "--timeout-ms", 30_000]
        return sorted(self.run(f"{TOOLS}.consumer.ConsoleShareConsumer", *source, *options).splitlines())


@pytest.fixture
def tools(cluster):
    with Java(cluster.kafka_bootstrap) as java:
        yield Tools(java)


@pytest.fixture
def queue(cluster):
    with Queue(cluster, NAME, PARTITIONS) as queue:
        for number in range(RECORDS):
            queue.write(f"job {number}".encode())
        queue.flush()
        yield queue


@pytest.mark.usefixtures("queue")
def test_kafka_configs_manages_the_settings_of_a_queue(tools):
    settings = ["share.auto.offset.reset=earliest", "share.record.lock.duration.ms=45000", "share.delivery.count.limit=7"]
    tools.configs("--alter", "--add-config", ",".join(settings))
    for setting in [
        "share.record.lock.duration.ms=0",
        "share.auto.offset.reset=sometime",
        "errors.deadletterqueue.topic.name=missing",
        # This topic exists, but does not allow dead letters.
        f"errors.deadletterqueue.topic.name={NAME}",
    ]:
        output = tools.configs("--alter", "--add-config", setting, status=1)
        assert "InvalidConfigurationException" in output, output

    def described(*options):
        return {line.split()[0] for line in tools.configs("--describe", *options).splitlines() if line.startswith("  ")}

    assert described() == set(settings), described()
    tools.configs("--alter", "--delete-config", "share.delivery.count.limit")
    assert {"share.delivery.count.limit=5", *settings[:2]} <= described("--all"), described("--all")


def check_console_consumer(tools, queue):
    values = sorted(record.value.decode() for record in queue.records)
    # A released record can come again before the first record of another partition.
    released = tools.consume(RECORDS, "--release")
    assert len(released) == RECORDS and set(released) <= set(values)

    deliveries = [line.split("\t") for line in tools.consume(RECORDS, "--formatter-property", "print.delivery=true")]
    assert sorted(value for _, value in deliveries) == values
    for count, value in deliveries:
        assert int(count.removeprefix("Delivery:")) > released.count(value), (deliveries, released)
    queue.wait("the console consumer's records are done", lambda: tools.offsets() == [(RECORDS // PARTITIONS, 0)] * PARTITIONS)


def check_running_queue(tools, queue):
    (state,) = tools.describe("--state", "--verbose")
    assert (state["STATE"], state["#MEMBERS"]) == ("Stable", "2") and int(state["GROUP-EPOCH"]) > 0, state
    assert state["COORDINATOR (ID)"].endswith(f"({coordinator_node(queue.cluster, NAME)})"), state

    members = tools.describe("--members", "--verbose")
    assert {row["CLIENT-ID"] for row in members} == set(queue.worker_names()), members
    for row in members:
        assert (row["#PARTITIONS"], row["ASSIGNMENT"]) == ("3", f"{NAME}:0,1,2") and "127.0.0.1" in row["HOST"], row

    assert NAME in tools.share_groups("--list").split()
    assert {"GROUP": NAME, "STATE": "Stable"} in table(tools.share_groups("--list", "--state", "stable"))
    assert NAME not in tools.share_groups("--list", "--state", "empty").split()
    assert {"GROUP": NAME, "TYPE": "Share", "PROTOCOL": "share"} in table(tools.run(f"{TOOLS}.GroupsCommand", "--list"))
    assert NAME not in tools.run(f"{TOOLS}.GroupsCommand", "--list", "--consumer").split()
    assert NAME not in tools.java.tool("--list").split(), "kafka-consumer-groups lists the queue"


def check_running_queue_is_protected(tools):
    offsets = tools.offsets()
    output = tools.share_groups("--group", NAME, "--reset-offsets", "--topic", NAME, "--to-earliest", "--execute", status=1)
    assert "is not empty" in output, output
    # The tool has refused that itself, so this sends the request.
    reply = tools.java.call("reset_queue", name=NAME, topic=NAME)
    assert "GroupNotEmptyException" in reply.get("error", ""), reply

    output = tools.share_groups("--group", NAME, "--delete-offsets", "--topic", NAME)
    assert "Error" in output and "Successful" not in output, output
    output = tools.share_groups("--group", NAME, "--delete")
    assert "GroupNotEmptyException" in output, output
    assert tools.offsets() == offsets


def check_empty_queue(tools, queue):
    end = RECORDS // PARTITIONS
    (state,) = tools.describe("--state")
    assert (state["STATE"], state["#MEMBERS"]) == ("Empty", "0"), state

    reset = ["--group", NAME, "--reset-offsets", "--execute"]
    tools.share_groups(*reset, "--topic", NAME, "--to-earliest")
    assert tools.offsets() == [(0, end)] * PARTITIONS, tools.offsets()
    tools.share_groups(*reset, "--topic", f"{NAME}:1,2", "--to-latest")
    assert tools.offsets() == [(0, end), (end, 0), (end, 0)], tools.offsets()

    # A reset also starts the delivery counts over.
    output = tools.consume(end, "--formatter-property", "print.delivery=true", "--reject")
    assert output == sorted(f"Delivery:1\t{record.value.decode()}" for record in queue.records[::PARTITIONS]), output
    queue.wait("the rejected records are done", lambda: tools.offsets() == [(end, 0)] * PARTITIONS)
    queue.close_workers()

    output = tools.share_groups("--group", NAME, "--delete-offsets", "--topic", NAME)
    assert table(output) == [{"TOPIC": NAME, "STATUS": "Successful"}], output
    output = tools.share_groups("--describe", "--group", NAME)
    assert "has no offset information" in output, output
    output = tools.share_groups("--group", NAME, "--delete")
    assert "was successful" in output, output
    queue.wait("the queue is deleted", lambda: NAME not in tools.share_groups("--list").split())


def test_the_tools_read_and_show_a_queue_and_change_it_only_once_it_is_empty(tools, queue):
    # No record may be given up, however often the console consumer releases it.
    queue.configure({"share.delivery.count.limit": 100})
    check_console_consumer(tools, queue)
    queue.close_workers()

    queue.start_worker("librdkafka")
    queue.start_worker("franz-go")
    queue.wait_until_joined()
    check_running_queue(tools, queue)
    check_running_queue_is_protected(tools)
    queue.close_workers()
    assert not queue.deliveries, "accepted records came again"

    check_empty_queue(tools, queue)
