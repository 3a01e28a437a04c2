"""A worker of test_rebalances.py: `rebalance_worker.py LIBRARY BOOTSTRAP NAME eager|cooperative|consumer WORKER`.

It copies NAME-in to NAME-out as a member of group NAME, one record in each transaction. The worker called `visitor` is in
the group for a second and then away for a second. A fatal error ends the process."""

import asyncio
import logging
import sys
import time

import aiokafka
import confluent_kafka

logging.basicConfig(handlers=[logging.NullHandler()])
LIBRARY, AT, NAME, PROTOCOL, WORKER = sys.argv[1:]
INPUT, OUTPUT = f"{NAME}-in", f"{NAME}-out"
SECONDS_PER_VISIT = 1 if WORKER == "visitor" else float("inf")
SECONDS_BEFORE_COMMIT = 0.02


def librdkafka():
    common = {"bootstrap.servers": AT, "log_level": 0}
    producer = confluent_kafka.Producer(common | {"transactional.id": f"{NAME}-{WORKER}", "linger.ms": 0})
    producer.init_transactions()

    def copy(consumer, record):
        place = (INPUT, record.partition())
        producer.begin_transaction()
        producer.produce(OUTPUT, record.value(), partition=record.partition())
        # If a record in flight needs a retry during an abort, librdkafka holds it until the transaction has timed out.
        producer.flush()
        try:
            after = confluent_kafka.TopicPartition(*place, record.offset() + 1)
            producer.send_offsets_to_transaction([after], consumer.consumer_group_metadata())
        except confluent_kafka.KafkaException as error:
            # A cooperative member reads during a rebalance, so its generation may be out of date.
            if not error.args[0].txn_requires_abort():
                raise
            producer.abort_transaction()
            consumer.seek(confluent_kafka.TopicPartition(*place, record.offset()))
            return
        time.sleep(SECONDS_BEFORE_COMMIT)
        producer.commit_transaction()

    settings = common | {
        "group.id": NAME,
        "enable.auto.commit": False,
        "auto.offset.reset": "earliest",
        "fetch.wait.max.ms": 100,
    }
    if PROTOCOL == "consumer":
        settings["group.protocol"] = "consumer"
    else:
        settings |= {"heartbeat.interval.ms": 100, "session.timeout.ms": 10_000}
        settings["partition.assignment.strategy"] = {"eager": "range", "cooperative": "cooperative-sticky"}[PROTOCOL]
    while True:
        consumer = confluent_kafka.Consumer(settings)
        # With a callback, partitions are revoked only within poll(), and so between two transactions.
        consumer.subscribe([INPUT], on_revoke=lambda *_: None)
        leaves_at = time.monotonic() + SECONDS_PER_VISIT
        # A consumer that is closed in the middle of a rebalance does not leave, and its group waits for the session timeout.
        while time.monotonic() < leaves_at or not consumer.assignment():
            record = consumer.poll(0.1)
            if record is not None and not record.error():
                copy(consumer, record)
        consumer.close()
        time.sleep(SECONDS_PER_VISIT)


class FinishTransaction(aiokafka.ConsumerRebalanceListener):
    """aiokafka rebalances in the background. This makes it wait for the transaction."""

    def __init__(self):
        self.lock = asyncio.Lock()

    async def on_partitions_revoked(self, revoked):
        async with self.lock:
            pass

    async def on_partitions_assigned(self, assigned):
        pass


async def with_asyncio():
    async def copy(record):
        async with producer.transaction():
            await producer.send(OUTPUT, record.value, partition=record.partition)
            after = {aiokafka.TopicPartition(INPUT, record.partition): record.offset + 1}
            await producer.send_offsets_to_transaction(after, NAME)
            await asyncio.sleep(SECONDS_BEFORE_COMMIT)

    async def copy_all(consumer, listener):
        async for record in consumer:
            async with listener.lock:
                await copy(record)

    settings = {"group_id": NAME, "enable_auto_commit": False, "auto_offset_reset": "earliest", "heartbeat_interval_ms": 100}
    async with aiokafka.AIOKafkaProducer(bootstrap_servers=AT, transactional_id=f"{NAME}-{WORKER}") as producer:
        while True:
            consumer, listener = aiokafka.AIOKafkaConsumer(bootstrap_servers=AT, fetch_max_wait_ms=100, **settings), FinishTransaction()
            consumer.subscribe([INPUT], listener=listener)
            async with consumer:
                copying = asyncio.create_task(copy_all(consumer, listener))
                await asyncio.wait([copying], timeout=SECONDS_PER_VISIT if WORKER == "visitor" else None)
                async with listener.lock:
                    if not copying.cancel():
                        copying.result()
            await asyncio.sleep(SECONDS_PER_VISIT)


{"librdkafka": librdkafka, "aiokafka": lambda: asyncio.run(with_asyncio())}[LIBRARY]()
