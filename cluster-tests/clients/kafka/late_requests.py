"""A proxy holds back requests of librdkafka, which do not name their transaction, and delivers them during a later one
(TX-13). No transaction may be torn, and each has the outcome that its client was told.

TRANSACTIONS sets their number (default 300). BOOTSTRAP names the brokers of another cluster, on this machine."""

import asyncio
import collections
import contextlib
import os
import random
import threading

import confluent_kafka
from cluster import Cluster
from confluent_kafka.admin import AdminClient, NewTopic

TRANSACTIONS = int(os.environ.get("TRANSACTIONS", "300"))
HELD = {0: "Produce", 26: "EndTxn", 28: "TxnOffsetCommit"}
SHARE_HELD = 0.02
# The proxy of a broker listens this many ports above it.
SHIFT = 1_000
TOPIC, PARTITIONS = "late", 3


class Proxy:
    def __init__(self, ports):
        self.ports, self.transaction, self.held = ports, 0, collections.Counter()
        self.loop = asyncio.new_event_loop()
        for port in ports:
            serve = lambda reader, writer, port=port: self.serve(reader, writer, port)  # noqa: E731
            self.loop.run_until_complete(asyncio.start_server(serve, "127.0.0.1", port + SHIFT))
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    @staticmethod
    async def frame(reader):
        size = await reader.readexactly(4)
        return size + await reader.readexactly(int.from_bytes(size, "big"))

    async def answers(self, broker, client):
        """Passes responses on, with the proxy's addresses instead of the brokers'."""
        with contextlib.suppress(OSError, EOFError), contextlib.closing(client):
            while frame := await self.frame(broker):
                for port in self.ports:
                    frame = frame.replace(*(b"127.0.0.1" + (port + shift).to_bytes(4, "big") for shift in (0, SHIFT)))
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
    at = ",".join(f"127.0.0.1:{port + SHIFT}" for port in proxy.ports)
    quick = {"reconnect.backoff.ms": 1, "reconnect.backoff.max.ms": 5, "retry.backoff.ms": 2, "linger.ms": 0, "log_level": 0}
    # If the proxy closes all connections at once, librdkafka 2.16 bootstraps again and then never sends its next offsets
    # (its issue 5511).
    settings = {"bootstrap.servers": at, "transactional.id": "late", "metadata.recovery.strategy": "none"}
    producer = confluent_kafka.Producer(quick | settings)
    producer.init_transactions()
    place, committed = confluent_kafka.TopicPartition(TOPIC, 0), []
    for number in range(1, TRANSACTIONS + 1):
        proxy.transaction = number
        producer.begin_transaction()
        for partition in range(PARTITIONS):
            producer.produce(TOPIC, str(number), partition=partition)
        producer.flush()
        producer.send_offsets_to_transaction([confluent_kafka.TopicPartition(TOPIC, 0, number)], direct.consumer_group_metadata())
        if number == TRANSACTIONS or random.random() < 0.5:
            producer.commit_transaction()
            committed.append(number)
        else:
            producer.abort_transaction()
        if committed:
            assert direct.committed([place], 30)[0].offset == committed[-1], f"the offset is wrong after transaction {number}"
    return committed


def check(at):
    admin = AdminClient({"bootstrap.servers": at})
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, 3)])[TOPIC].result()
    proxy = Proxy([int(address.rpartition(":")[2]) for address in at.split(",")])
    reader = confluent_kafka.Consumer({"bootstrap.servers": at, "group.id": "late", "enable.auto.commit": False})
    committed = transact(proxy, reader)
    reader.assign([confluent_kafka.TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
    seen = [[] for _ in range(PARTITIONS)]
    while any(numbers[-1:] != [TRANSACTIONS] for numbers in seen):
        record = reader.poll(30)
        seen[record.partition()].append(int(record.value()))
    wrong = {number for numbers in seen for number in set(numbers) ^ set(committed)}
    assert all(numbers == committed for numbers in seen), f"torn transactions: {sorted(wrong)}"
    assert proxy.held, "no request was late"
    print(f"{TRANSACTIONS} transactions, none torn; late requests: {dict(proxy.held)}", flush=True)


if __name__ == "__main__":
    if "BOOTSTRAP" in os.environ:
        check(os.environ["BOOTSTRAP"])
    else:
        with Cluster() as cluster:
            check(cluster.kafka)
