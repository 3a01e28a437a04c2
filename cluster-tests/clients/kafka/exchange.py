"""Writes and reads the same kinds of records with each client. test_exchange.py and record.py use these functions."""

import asyncio
import collections
import itertools
import json

import aiokafka
import confluent_kafka
import kafka
from apache_kafka import java
from harness import BINARY, run

TOPIC = "exchange"
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
TOOLS = "org.apache.kafka.tools"

Client = collections.namedtuple("Client", ["write", "read"])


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


def write_quorate(at, codec, batch):
    lines = ""
    for key, value, headers in batch:
        record = {"value": value and value.decode(), "partition": 0}
        if value == b"":
            record["value"] = ""
        if key is not None:
            record["key"] = key.decode()
        record["headers"] = [{"key": name, "value": value.decode()} for name, value in headers]
        lines += json.dumps(record) + "\n"
    run([BINARY, "produce", TOPIC, "--bootstrap", at, "--input-format", "json", "--compression", codec], lines)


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
    read = [(of.key, of.value, list(of.headers)) for of in itertools.islice(consumer, count)]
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


def read_quorate(at, _count):
    lines = run([BINARY, "consume", TOPIC, "--bootstrap", at, "--from", "beginning", "--exit-at-end", "--format", "json"])
    return from_json(lines, "key", "value")


#: Each client's functions `write(bootstrap, codec, records)` and `read(bootstrap, count)`.
CLIENTS = {
    "confluent": Client(write_confluent, read_confluent),
    "kafka_python": Client(write_kafka_python, read_kafka_python),
    "aiokafka": Client(write_aiokafka, read_aiokafka),
    "kcat": Client(write_kcat, read_kcat),
    "java": Client(write_java, read_java),
    "quorate": Client(write_quorate, read_quorate),
}
