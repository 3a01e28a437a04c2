"""A consumer for test_racks.py: `rack_consumer.py LIBRARY BOOTSTRAP TOPIC RACK [METADATA_MAX_AGE_MS]`.

It reads all partitions from offset 0 and prints the partition and offset of each record. It fails instead of resetting
its position. Apart from that, its rack and the last argument, it has the library's default settings."""

import asyncio
import os
import sys

PARTITIONS = 3


def librdkafka(at, topic, rack):
    from confluent_kafka import Consumer, KafkaException, TopicPartition

    settings = {"bootstrap.servers": at, "client.rack": rack, "auto.offset.reset": "error"}
    consumer = Consumer(settings | {"group.id": "librdkafka", "enable.auto.commit": False})
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
    while True:
        record = consumer.poll()
        if record.error():
            raise KafkaException(record.error())
        report(record.partition(), record.offset())


def kafka_python(at, topic, rack, metadata_max_age_ms):
    from kafka import KafkaConsumer, TopicPartition

    consumer = KafkaConsumer(bootstrap_servers=at, client_rack=rack, **python_settings(metadata_max_age_ms))
    start(consumer, [TopicPartition(topic, partition) for partition in range(PARTITIONS)])
    for record in consumer:
        report(record.partition, record.offset)


def aiokafka(at, topic, rack, metadata_max_age_ms):
    from aiokafka import AIOKafkaConsumer, TopicPartition

    async def read():
        async with AIOKafkaConsumer(bootstrap_servers=at, client_rack=rack, **python_settings(metadata_max_age_ms)) as consumer:
            start(consumer, [TopicPartition(topic, partition) for partition in range(PARTITIONS)])
            async for record in consumer:
                report(record.partition, record.offset)

    asyncio.run(read())


def python_settings(metadata_max_age_ms):
    return {"auto_offset_reset": "none", "metadata_max_age_ms": int(metadata_max_age_ms)}


def report(partition, offset):
    # One write for the whole line, so that killing this process leaves no partial one.
    os.write(sys.stdout.fileno(), f"{partition} {offset}\n".encode())


def start(consumer, partitions):
    consumer.assign(partitions)
    for partition in partitions:
        consumer.seek(partition, 0)


if __name__ == "__main__":
    {"librdkafka": librdkafka, "kafka-python": kafka_python, "aiokafka": aiokafka}[sys.argv[1]](*sys.argv[2:])
