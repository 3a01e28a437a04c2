"""Copies a topic exactly once: `transactor.py LIBRARY BOOTSTRAP NAME`.

It reads NAME-in as group NAME, and writes each record to NAME-out and NAME-too in a transaction of its own. Before
every fifth, it writes "aborted" to both and aborts. It ends at the first error that the library cannot retry."""

import asyncio
import faulthandler
import logging
import os
import sys

import aiokafka
import confluent_kafka
import kafka

logging.basicConfig(handlers=[logging.NullHandler()])
LIBRARY, AT, NAME = sys.argv[1:]
INPUT, OUTPUTS = f"{NAME}-in", [f"{NAME}-out", f"{NAME}-too"]
CONSUMER = {
    "bootstrap_servers": AT,
    "group_id": NAME,
    "enable_auto_commit": False,
    "auto_offset_reset": "earliest",
    "session_timeout_ms": 6000,
    "heartbeat_interval_ms": 1000,
}
PRODUCER = {"bootstrap_servers": AT, "transactional_id": NAME, "linger_ms": 0, "retry_backoff_ms": 20}


def transactions_for(value):
    """The values to write, each with whether to commit."""
    return [(b"aborted", False)] * (int(value) % 5 == 0) + [(value, True)]


def librdkafka():
    def dotted(settings):
        return {name.replace("_", "."): value for name, value in settings.items()}

    producer = confluent_kafka.Producer(dotted(PRODUCER) | {"log_level": 0, "reconnect.backoff.ms": 1})
    producer.init_transactions()
    consumer = confluent_kafka.Consumer(dotted(CONSUMER) | {"log_level": 0})
    consumer.subscribe([INPUT])
    while True:
        record = consumer.poll(1)
        if record is None or record.error():
            continue
        for value, commits in transactions_for(record.value()):
            producer.begin_transaction()
            for topic in OUTPUTS:
                producer.produce(topic, value, key=record.value())
            producer.flush()
            if commits:
                after = confluent_kafka.TopicPartition(INPUT, record.partition(), record.offset() + 1)
                # Version 2.16 can wait here forever, even with a timeout, after the group's coordinator was away (its issue 5511).
                faulthandler.dump_traceback_later(30, exit=True)
                producer.send_offsets_to_transaction([after], consumer.consumer_group_metadata())
                faulthandler.cancel_dump_traceback_later()
                producer.commit_transaction()
            else:
                producer.abort_transaction()


def kafka_python():
    # Version 3.0.13 drops a request if its coordinator refuses the connection, and then waits for the answer forever.
    lost = "Got an exception when trying to find a node"
    logging.getLogger("kafka.producer.sender").addFilter(lambda line: lost in line.getMessage() and os._exit(1))
    producer = kafka.KafkaProducer(**PRODUCER)
    producer.init_transactions()
    consumer = kafka.KafkaConsumer(INPUT, **CONSUMER)
    for record in consumer:
        for value, commits in transactions_for(record.value):
            producer.begin_transaction()
            for topic in OUTPUTS:
                producer.send(topic, value, key=record.value)
            producer.flush()
            if commits:
                after = kafka.OffsetAndMetadata(record.offset + 1, "", -1)
                producer.send_offsets_to_transaction({kafka.TopicPartition(INPUT, record.partition): after}, NAME)
                producer.commit_transaction()
            else:
                producer.abort_transaction()


async def with_asyncio():
    async with aiokafka.AIOKafkaProducer(**PRODUCER) as producer, aiokafka.AIOKafkaConsumer(INPUT, **CONSUMER) as consumer:
        async for record in consumer:
            for value, commits in transactions_for(record.value):
                await producer.begin_transaction()
                await asyncio.gather(*[producer.send_and_wait(topic, value, key=record.value) for topic in OUTPUTS])
                if commits:
                    after = {aiokafka.TopicPartition(INPUT, record.partition): record.offset + 1}
                    await producer.send_offsets_to_transaction(after, NAME)
                    await producer.commit_transaction()
                else:
                    await producer.abort_transaction()


{"librdkafka": librdkafka, "kafka-python": kafka_python, "aiokafka": lambda: asyncio.run(with_asyncio())}[LIBRARY]()
