"""Each client writes records with each codec, and each client reads all of them."""

import asyncio
import json
import re
import time

import aiokafka
import confluent_kafka
import kafka
from cluster import BASE_PORT, Cluster, java, quorate, run

TOPIC = "exchange"
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
TOOLS = "org.apache.kafka.tools"


def records(writer, codec):
    """Records as (key, value, headers): with null and empty parts, a large value, and repeated header keys."""
    name = f"{writer}-{codec}".encode()
    return [
        (None, name, []),
        (b"", b"", [("h", b"1"), ("h", b"2"), ("other", name)]),
        (name, None, []),
        (name, b"x" * 20_000, [("h", name)]),
    ]


def write_confluent(at, codec, batch):
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": at, "compression.type": codec, "enable.idempotence": True}
    )
    failed = []
    for key, value, headers in batch:
        producer.produce(
            TOPIC, value, key, headers=headers, on_delivery=lambda error, _: error and failed.append(error)
        )
    assert producer.flush(30) == 0 and not failed, failed


def write_kafka_python(at, codec, batch):
    producer = kafka.KafkaProducer(
        bootstrap_servers=at, compression_type=None if codec == "none" else codec, acks="all"
    )
    sent = [producer.send(TOPIC, value, key, headers) for key, value, headers in batch]
    for result in sent:
        result.get(30)
    producer.close()


def write_aiokafka(at, codec, batch):
    async def write():
        codec_or_none = None if codec == "none" else codec
        async with aiokafka.AIOKafkaProducer(
            bootstrap_servers=at, compression_type=codec_or_none, enable_idempotence=True
        ) as producer:
            for key, value, headers in batch:
                await producer.send_and_wait(TOPIC, value, key, headers=headers)

    asyncio.run(write())


def write_kcat(at, codec, batch):
    for key, value, headers in batch:
        # With -Z an empty key or value is null.
        nulls = ["-Z"] if key is None or value is None else []
        headers = [word for name, value in headers for word in ("-H", f"{name}={value.decode()}")]
        line = (key or b"") + b"\t" + (value or b"") + b"\n"
        run(["kcat", "-b", at, "-P", "-t", TOPIC, "-z", codec, "-K", "\t", *nulls, *headers], line)


def write_java(at, codec, batch):
    def part(value):
        return "NULL" if value is None else value.decode()

    lines = ""
    for key, value, headers in batch:
        headers = ",".join(f"{name}:{value.decode()}" for name, value in headers) or "NULL"
        lines += f"{headers}\t{part(key)}\t{part(value)}\n"
    settings = ["parse.key=true", "parse.headers=true", "null.marker=NULL"]
    properties = [word for setting in settings for word in ("--reader-property", setting)]
    to = ["--bootstrap-server", at, "--topic", TOPIC]
    java(f"{TOOLS}.ConsoleProducer", *to, "--compression-codec", codec, *properties, stdin=lines)


def write_quorate(_, codec, batch):
    lines = ""
    for key, value, headers in batch:
        record = {"value": value and value.decode(), "partition": 0}
        if value == b"":
            record["value"] = ""
        if key is not None:
            record["key"] = key.decode()
        record["headers"] = [{"key": name, "value": value.decode()} for name, value in headers]
        lines += json.dumps(record) + "\n"
    quorate("produce", TOPIC, "--input-format", "json", "--compression", codec, stdin=lines)


def read_confluent(at, count):
    consumer = confluent_kafka.Consumer({"bootstrap.servers": at, "group.id": "not-used"})
    consumer.assign([confluent_kafka.TopicPartition(TOPIC, 0, 0)])
    read = []
    while len(read) < count:
        message = consumer.poll(30)
        assert message is not None and not message.error(), message and message.error()
        read.append((message.key(), message.value(), message.headers() or []))
    consumer.close()
    return read


def read_kafka_python(at, count):
    consumer = kafka.KafkaConsumer(bootstrap_servers=at, consumer_timeout_ms=30_000)
    partition = kafka.TopicPartition(TOPIC, 0)
    consumer.assign([partition])
    consumer.seek_to_beginning(partition)
    read = [(of.key, of.value, list(of.headers)) for of, _ in zip(consumer, range(count))]
    consumer.close()
    return read


def read_aiokafka(at, count):
    async def read():
        async with aiokafka.AIOKafkaConsumer(bootstrap_servers=at) as consumer:
            partition = aiokafka.TopicPartition(TOPIC, 0)
            consumer.assign([partition])
            await consumer.seek_to_beginning(partition)
            read = [await asyncio.wait_for(consumer.getone(), 30) for _ in range(count)]
            return [(of.key, of.value, list(of.headers)) for of in read]

    return asyncio.run(read())


def from_json(lines, key, value):
    read = []
    for record in map(json.loads, lines.splitlines()):
        headers = record.get("headers") or []
        if headers and isinstance(headers[0], str):
            headers = [{"key": name, "value": of} for name, of in zip(headers[::2], headers[1::2])]
        headers = [(header["key"], header["value"].encode()) for header in headers]
        parts = [record.get(name) for name in (key, value)]
        key_and_value = [None if part is None else part.encode() for part in parts]
        read.append((*key_and_value, headers))
    return read


def read_kcat(at, count):
    lines = run(["kcat", "-b", at, "-C", "-t", TOPIC, "-p", "0", "-o", "beginning", "-c", str(count), "-J"])
    return from_json(lines, "key", "payload")


def read_java(at, count):
    settings = ["print.key=true", "print.headers=true", "null.literal=NULL", "headers.separator=|"]
    properties = [word for setting in settings for word in ("--formatter-property", setting)]
    start = ["--partition", "0", "--offset", "earliest", "--max-messages", str(count)]
    to = ["--bootstrap-server", at, "--topic", TOPIC]
    lines = java(f"{TOOLS}.consumer.ConsoleConsumer", *to, *start, *properties)
    read = []
    for line in lines.splitlines():
        headers, *parts = line.split("\t")
        headers = [] if headers == "NO_HEADERS" else [of.split(":") for of in headers.split("|")]
        headers = [(name, value.encode()) for name, value in headers]
        read.append((*(None if part == "NULL" else part.encode() for part in parts), headers))
    return read


def read_quorate(_, count):
    lines = quorate("consume", TOPIC, "--from", "beginning", "--exit-at-end", "--format", "json")
    return from_json(lines, "key", "value")


def check_tools(at):
    """Apache Kafka's tools for topics, settings and offsets."""
    to = ["--bootstrap-server", at]
    topics = f"{TOOLS}.TopicCommand"
    java(topics, *to, "--create", "--topic", "tools", "--partitions", "3", "--config", "segment.ms=60000")
    java(topics, *to, "--alter", "--topic", "tools", "--partitions", "6")
    described = java(topics, *to, "--describe", "--topic", "tools")
    assert "PartitionCount: 6" in described and "segment.ms=60000" in described, described
    configs = "kafka.admin.ConfigCommand"
    of = ["--entity-type", "topics", "--entity-name", "tools"]
    java(configs, *to, *of, "--alter", "--add-config", "max.message.bytes=70000", "--delete-config", "segment.ms")
    described = java(configs, *to, *of, "--describe")
    assert "max.message.bytes=70000" in described and "segment.ms" not in described, described
    every_broker = ["--entity-type", "brokers", "--entity-default"]
    java(configs, *to, *every_broker, "--alter", "--add-config", "log.retention.ms=-1")
    assert "log.retention.ms=-1" in java(configs, *to, *every_broker, "--describe")
    described = java(configs, *to, *of, "--describe", "--all")
    inherited = "synonyms={DYNAMIC_DEFAULT_BROKER_CONFIG:log.retention.ms=-1, DEFAULT_CONFIG:log.retention.hours=168}"
    assert f" retention.ms=-1 sensitive=false {inherited}" in described, described
    java(configs, *to, *every_broker, "--alter", "--delete-config", "log.retention.ms")
    assert " retention.ms=604800000 " in java(configs, *to, *of, "--describe", "--all")
    offsets = java(f"{TOOLS}.GetOffsetShell", *to, "--topic", "tools")
    assert "tools:5:0" in offsets, offsets
    elected = java(f"{TOOLS}.LeaderElectionCommand", *to, "--election-type", "preferred", "--all-topic-partitions")
    assert "rror" not in elected, elected
    sizes = java(f"{TOOLS}.LogDirsCommand", *to, "--describe", "--topic-list", "tools")
    assert '"partition":"tools-5"' in sizes, sizes
    quorum = java(f"{TOOLS}.MetadataQuorumCommand", *to, "describe", "--replication")
    assert quorum.count("Follower") == 2 and "Leader" in quorum, quorum
    java(f"{TOOLS}.MetadataQuorumCommand", *to, "describe", "--status")
    moving = java(f"{TOOLS}.reassign.ReassignPartitionsCommand", *to, "--list")
    assert "No partition reassignments found" in moving, moving
    java(topics, *to, "--delete", "--topic", "tools")
    assert "tools" not in java(topics, *to, "--list")
    java(topics, *to, "--create", "--topic", "chosen", "--replica-assignment", "1:2,3:1")
    java(topics, *to, "--alter", "--topic", "chosen", "--partitions", "3", "--replica-assignment", "1:2,3:1,2:3")
    described = java(topics, *to, "--describe", "--topic", "chosen")
    replicas = re.findall(r"Replicas: (\S+)", described)
    assert replicas == ["1,2", "3,1", "2,3"], described
    java(topics, *to, "--delete", "--topic", "chosen")
    features = java(f"{TOOLS}.FeatureCommand", *to, "describe")
    assert "metadata.version" in features and "4.3-IV0" in features, features
    try:
        java(f"{TOOLS}.AclCommand", *to, "--list")
    except RuntimeError as error:
        assert "SecurityDisabledException" in str(error), error
    else:
        raise AssertionError("a cluster without an authorizer listed ACLs")


def check_other_port():
    """A Java client on the port of gRPC clients."""
    to = ["--bootstrap-server", f"127.0.0.1:{BASE_PORT}", "--topic", "other-port"]
    quorate("topic", "create", "other-port")
    java(f"{TOOLS}.ConsoleProducer", *to, stdin="a\nb\n")
    read = java(f"{TOOLS}.consumer.ConsoleConsumer", *to, "--from-beginning", "--max-messages", "2")
    assert read.split() == ["a", "b"], read
    quorate("topic", "delete", "other-port", "--yes")


def main():
    clients = ["confluent", "kafka_python", "aiokafka", "kcat", "java", "quorate"]
    with Cluster() as cluster:
        check_tools(cluster.kafka)
        check_other_port()
        quorate("topic", "create", TOPIC, "--partitions", "1")
        written = []
        for client in clients:
            began = time.monotonic()
            for codec in CODECS:
                batch = records(client, codec)
                globals()[f"write_{client}"](cluster.kafka, codec, batch)
                written += batch
            print(f"{client} wrote with {len(CODECS)} codecs in {time.monotonic() - began:.1f} s", flush=True)
        for client in clients:
            read = globals()[f"read_{client}"](cluster.kafka, len(written))
            assert len(read) == len(written), f"{client} read {len(read)} of {len(written)} records"
            for offset, (have, want) in enumerate(zip(read, written)):
                assert have == want, f"{client} read {have} at offset {offset}, not {want}"
            print(f"{client} read {len(read)} records", flush=True)


if __name__ == "__main__":
    main()
