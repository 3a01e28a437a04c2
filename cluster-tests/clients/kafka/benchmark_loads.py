"""The client loads of benchmark.py. A load sees only a bootstrap address and a topic, so it cannot favor either system.

Each load is a function of a `Trial`. It starts its clients, calls `trial.measure()` while they run, and returns its
figures by name. deploy/manual/reference/benchmark.md describes the loads; keep the two in step."""

import contextlib
import itertools
import math
import os
import pathlib
import subprocess
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import harness
from apache_kafka import JARS
from confluent_kafka import Consumer, KafkaException, Producer, TopicPartition

# The limit, in seconds, on every wait for a cluster or a client.
TIMEOUT = 120


def client_settings(bootstrap):
    return {"bootstrap.servers": bootstrap, "log_level": 0}


def wait_until(description, condition):
    # The startup time includes several of these waits, so they poll often.
    harness.wait_until(description, condition, TIMEOUT, interval=0.02)


def flush(producer):
    if remaining := producer.flush(TIMEOUT):
        raise TimeoutError(f"{remaining} records were not acknowledged within {TIMEOUT} s")


def raise_if_failed(error, _record=None):
    if error:
        raise KafkaException(error)


@contextlib.contextmanager
def in_background(*tasks):
    """Runs each task in a thread during the `with` block. A task receives an event that tells it to stop."""
    stop = threading.Event()
    with ThreadPoolExecutor(len(tasks)) as executor:
        futures = [executor.submit(task, stop) for task in tasks]
        try:
            yield
        finally:
            stop.set()
        for future in futures:
            future.result()


def paced(rate, stop):
    """Yields 0, 1, 2 and so on at `rate` numbers per second. After a delay it catches up."""
    start = time.monotonic()
    for number in itertools.count():
        if stop.is_set():
            return
        if (delay := start + number / rate - time.monotonic()) > 0:
            # Shorter sleeps would spend the CPU time that the nodes need on waking this thread.
            time.sleep(max(delay, 0.002))
        yield number


def latency_figures(latencies):
    latencies = sorted(latencies)
    return {f"p{percent}_ms": 1e3 * latencies[math.ceil(len(latencies) * percent / 100) - 1] for percent in (50, 99)}


class JavaProducer:
    """The JVM that runs ProducerLoad.java."""

    def __enter__(self):
        command = ["java", "-Xmx512m", "-cp", f"{JARS}/*", pathlib.Path(__file__).with_name("ProducerLoad.java")]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        if not self.process.stdout.readline():
            raise RuntimeError("ProducerLoad.java did not start")
        return self

    def __exit__(self, *_):
        self.process.kill()
        self.process.wait()

    def send(self, *command):
        """Sends a command and returns the number of acknowledged records."""
        print(*command, file=self.process.stdin, flush=True)
        acknowledged, failed = map(int, self.process.stdout.readline().split())
        if failed:
            raise RuntimeError(f"the Java producer failed to write {failed} records")
        return acknowledged


def throughput(trial):
    """One Java producer writes as fast as it can."""
    record_size = 1_000
    java = trial.java_producer
    java.send("start", trial.bootstrap, trial.topic, record_size)
    try:
        window = trial.measure(count=lambda: java.send("count"))
    finally:
        java.send("stop")

    size = window.count * record_size
    return {
        "mb_per_second": size / 1e6 / window.seconds,
        "cpu_seconds_per_gb": window.cpu_seconds / (size / 1e9),
        "machine_cpu_seconds_per_gb": window.machine_cpu_seconds / (size / 1e9),
    }


def keyed_records(trial):
    """Four idempotent librdkafka producers write records with distinct keys at a fixed rate."""
    value = os.urandom(500)
    deliveries = []
    producers = [Producer(client_settings(trial.bootstrap) | {"enable.idempotence": True}) for _ in range(4)]
    for producer in producers:
        producer.list_topics(trial.topic, TIMEOUT)
        producer.produce(trial.topic, value, on_delivery=raise_if_failed)
    for producer in producers:
        flush(producer)

    def produce(stop):
        for number in paced(trial.rate, stop):
            sent_at = time.monotonic()

            def delivered(error, record, sent_at=sent_at):
                raise_if_failed(error)
                deliveries.append((sent_at, record.latency()))

            producer = producers[number % len(producers)]
            producer.produce(trial.topic, value, key=str(number), on_delivery=delivered)
            producer.poll(0)
        for producer in producers:
            flush(producer)

    with in_background(produce):
        window = trial.measure(count=lambda: len(deliveries))

    # A record counts if it was sent in the window, however late it was acknowledged.
    latencies = [latency for sent_at, latency in deliveries if window.contains(sent_at)]
    return latency_figures(latencies) | {
        "records_per_second": window.count / window.seconds,
        "cpu_us_per_record": 1e6 * window.cpu_seconds / window.count,
    }


def keyed_records_with_neighbor(trial):
    """The same, while another program writes 50 MB/s to the same file system and never syncs."""
    block = os.urandom(1_000_000)

    def write(stop):
        for _ in paced(50, stop):
            file.write(block)

    with tempfile.TemporaryFile(buffering=0) as file, in_background(write):
        # This is part of the load: 100 MB of unsynced data accumulate before the first record is written.
        time.sleep(2)
        return keyed_records(trial)


def transactions(trial):
    """Sixteen librdkafka producers commit one transaction after another, each with a record for three partitions."""
    value = os.urandom(100)
    commits = []
    started = set()

    def transact(stop):
        name = f"{trial.topic}-{threading.get_native_id()}"
        settings = {"transactional.id": name, "linger.ms": 0, "retry.backoff.ms": 5}
        producer = Producer(client_settings(trial.bootstrap) | settings)
        producer.list_topics(trial.topic, TIMEOUT)
        producer.init_transactions(TIMEOUT)
        for number in itertools.count():
            if stop.is_set():
                return
            producer.begin_transaction()
            for partition in range(number, number + 3):
                producer.produce(trial.topic, value, partition=partition % trial.partitions)
            producer.commit_transaction(TIMEOUT)
            commits.append(name)
            started.add(name)

    producers = [transact] * 16
    with in_background(*producers):
        wait_until("the first transaction of every producer", lambda: len(started) == len(producers))
        window = trial.measure(count=lambda: len(commits))

    return {
        "transactions_per_second": window.count / window.seconds,
        "cpu_ms_per_transaction": 1e3 * window.cpu_seconds / window.count,
    }


def waiting_consumers(trial):
    """Two librdkafka consumers each wait on all partitions, while 50 records per second arrive one at a time."""
    sent = []
    received = []
    first_records = []

    def consume(stop):
        settings = {"group.id": trial.topic, "enable.auto.commit": False}
        with contextlib.closing(Consumer(client_settings(trial.bootstrap) | settings)) as consumer:
            consumer.list_topics(trial.topic, TIMEOUT)
            consumer.assign([TopicPartition(trial.topic, partition, 0) for partition in range(trial.partitions)])
            while not stop.is_set():
                record = consumer.poll(0.1)
                if record is None:
                    continue
                raise_if_failed(record.error())
                if record.key() is None:
                    first_records.append(record.partition())
                else:
                    sent_at = sent[int(record.key())]
                    received.append((sent_at, time.monotonic() - sent_at))

    def produce(stop):
        producer = Producer(client_settings(trial.bootstrap) | {"linger.ms": 0})
        producer.list_topics(trial.topic, TIMEOUT)
        for number in paced(50, stop):
            sent.append(time.monotonic())
            partition = 7 * number % trial.partitions
            producer.produce(trial.topic, key=str(number), value=b"x", partition=partition, on_delivery=raise_if_failed)
            producer.poll(0)
        flush(producer)

    consumers = [consume] * 2
    with in_background(*consumers):
        # Each partition starts with a record that has no key. Reading it shows that a consumer is fetching.
        wait_until("the consumers to start", lambda: len(first_records) >= len(consumers) * trial.partitions)
        with in_background(produce):
            window = trial.measure(count=lambda: len(sent))
        wait_until("every consumer to receive every record", lambda: len(received) >= len(consumers) * len(sent))

    latencies = (latency for sent_at, latency in received if window.contains(sent_at))
    return latency_figures(latencies) | {"cpu_us_per_record": 1e6 * window.cpu_seconds / window.count}


def failover(bootstrap, topic, partition, kill_leader):
    """One idempotent librdkafka producer writes 200 records per second to a partition whose leader is killed."""
    acknowledgments = []
    producer = Producer(client_settings(bootstrap) | {"enable.idempotence": True})
    producer.list_topics(topic, TIMEOUT)

    def produce(stop):
        for _ in paced(200, stop):
            sent_at = time.monotonic()

            def delivered(error, record, sent_at=sent_at):
                raise_if_failed(error)
                acknowledgments.append((sent_at, time.monotonic()))

            producer.produce(topic, b"x" * 100, partition=partition, on_delivery=delivered)
            producer.poll(0)
        flush(producer)

    def has_acknowledged_record_sent_after(moment):
        return acknowledgments and acknowledgments[-1][0] > moment

    with in_background(produce):
        wait_until("the first acknowledgments", lambda: len(acknowledgments) >= 200)
        first = len(acknowledgments) - 1
        kill_leader()
        killed_at = time.monotonic()
        wait_until("a new leader", lambda: has_acknowledged_record_sent_after(killed_at))
        # One more second would reveal a second interruption.
        resumed_at = time.monotonic()
        wait_until("writes to continue", lambda: has_acknowledged_record_sent_after(resumed_at + 1))

    times = [acknowledged_at for _, acknowledged_at in acknowledgments[first:]]
    return {"gap_ms": 1e3 * max(later - earlier for earlier, later in zip(times, times[1:]))}
