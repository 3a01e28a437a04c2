"""A proxy holds back requests of librdkafka, which do not name their transaction, and delivers them during a later one
(TX-13). No transaction may be torn, and each must have the outcome that was reported to its client."""

import asyncio
import collections
import contextlib
import functools
import random

import confluent_kafka
from background_loop import BackgroundLoop
from confluent_kafka.admin import AdminClient, NewTopic
from harness import free_ports
from tiers import by_tier

# With 500 transactions, each kind of request is late about ten times or more.
TRANSACTIONS = by_tier(300, 500, 10_000)
HELD = {0: "Produce", 26: "EndTxn", 28: "TxnOffsetCommit"}
SHARE_HELD = 0.02
TOPIC, PARTITIONS = "late", 3
DEADLINE_SECONDS = 120


def encode_address(port):
    return b"127.0.0.1" + port.to_bytes(4, "big")


class Proxy(contextlib.ExitStack):
    """Listens on one port for each broker, until the end of the `with` block."""

    def __init__(self, at):
        super().__init__()
        # The proxy's port for each port of a broker.
        self.ports = {int(address.rpartition(":")[2]): free_ports() for address in at.split(",")}
        self.transaction = 0
        self.held = collections.Counter()

        loop = self.enter_context(BackgroundLoop())
        for broker_port, proxy_port in self.ports.items():
            self.callback(loop.listen(proxy_port, functools.partial(self.serve, port=broker_port)))

    @staticmethod
    async def frame(reader):
        size = await reader.readexactly(4)
        return size + await reader.readexactly(int.from_bytes(size, "big"))

    async def answers(self, broker, client):
        """Passes responses on, with the proxy's addresses instead of the brokers'."""
        with contextlib.suppress(OSError, EOFError), contextlib.closing(client):
            while frame := await self.frame(broker):
                for broker_port, proxy_port in self.ports.items():
                    frame = frame.replace(encode_address(broker_port), encode_address(proxy_port))
                if not client.is_closing():
                    client.write(frame)

    async def serve(self, reader, client, port):
        from_broker, broker = await asyncio.open_connection("127.0.0.1", port)
        answers = asyncio.create_task(self.answers(from_broker, client))
        with contextlib.suppress(OSError, EOFError), contextlib.closing(broker):
            while frame := await self.frame(reader):
                api = HELD.get(int.from_bytes(frame[4:6], "big"))
                if api and random.random() < SHARE_HELD:
                    # The client sends it again on a new connection.
                    client.close()
                    self.held[api] += 1
                    begun = self.transaction
                    while self.transaction == begun:
                        await asyncio.sleep(0.001)
                    await asyncio.sleep(random.uniform(0, 0.01))
                    broker.write(frame)
                    await asyncio.wait([answers], timeout=1)
                    return
                broker.write(frame)


def transact(proxy, direct):
    """Returns the numbers of the transactions that were reported as committed."""
    at = ",".join(f"127.0.0.1:{port}" for port in proxy.ports.values())
    quick = {"reconnect.backoff.ms": 1, "reconnect.backoff.max.ms": 5, "retry.backoff.ms": 2, "linger.ms": 0, "log_level": 0}
    # If the proxy closes all connections at once, librdkafka 2.16 bootstraps again and then never sends its next offsets
    # (its issue 5511).
    settings = {"bootstrap.servers": at, "transactional.id": "late", "metadata.recovery.strategy": "none"}
    producer = confluent_kafka.Producer(quick | settings)
    producer.init_transactions(DEADLINE_SECONDS)
    place, committed = confluent_kafka.TopicPartition(TOPIC, 0), []
    for number in range(1, TRANSACTIONS + 1):
        proxy.transaction = number
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            producer.produce(TOPIC, str(number), partition=partition)
        assert producer.flush(DEADLINE_SECONDS) == 0, f"the records of transaction {number} were not acknowledged"
        offsets = [confluent_kafka.TopicPartition(TOPIC, 0, number)]
        producer.send_offsets_to_transaction(offsets, direct.consumer_group_metadata(), DEADLINE_SECONDS)
        if number == TRANSACTIONS or random.random() < 0.5:
            producer.commit_transaction(DEADLINE_SECONDS)
            committed.append(number)
        else:
            producer.abort_transaction(DEADLINE_SECONDS)
        if committed:
            assert direct.committed([place], 30)[0].offset == committed[-1], f"the offset is wrong after transaction {number}"
    return committed


def check_late_requests(at):
    admin = AdminClient({"bootstrap.servers": at})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3)])[TOPIC].result()
    settings = {"bootstrap.servers": at, "group.id": "late", "enable.auto.commit": False}
    with Proxy(at) as proxy, contextlib.closing(confluent_kafka.Consumer(settings)) as reader:
        committed = transact(proxy, reader)

        reader.assign([confluent_kafka.TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
        seen = [[] for _ in range(PARTITIONS)]
        while any(numbers[-1:] != [TRANSACTIONS] for numbers in seen):
            record = reader.poll(30)
            assert record is not None, f"the partitions end with the transactions {[numbers[-1:] for numbers in seen]}"
            assert not record.error(), record.error()
            seen[record.partition()].append(int(record.value()))

    wrong = {number for numbers in seen for number in set(numbers) ^ set(committed)}
    assert all(numbers == committed for numbers in seen), f"torn transactions: {sorted(wrong)}"
    assert proxy.held, "no request was late"
    print(f"{TRANSACTIONS} transactions, none torn; late requests: {dict(proxy.held)}", flush=True)
