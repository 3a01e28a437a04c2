"""Prints the transactions a second of three nodes of Apache Kafka and of Quorate, with the same Java program, and those of
`bench transactions`. Then sends late requests to Apache Kafka, as late_requests.py does to Quorate.

PRODUCERS (default 64) write for SECONDS_OF_LOAD (default 30), after a warm-up of the same length."""

import os
import pathlib
import tempfile

import late_requests
from cluster import Cluster, Kafka, java, quorate
from confluent_kafka.admin import AdminClient, NewTopic

PRODUCERS = os.environ.get("PRODUCERS", "64")
SECONDS = os.environ.get("SECONDS_OF_LOAD", "30")
TOPIC = "load"


def measure(name, at):
    admin = AdminClient({"bootstrap.servers": at, "log_level": 0})
    topic = NewTopic(TOPIC, 3, 3, config={"min.insync.replicas": "2"})
    admin.create_topics([topic], request_timeout=120)[TOPIC].result()
    rate = java(pathlib.Path(__file__).with_name("TransactionLoad.java"), at, TOPIC, PRODUCERS, SECONDS)
    print(f"{name}, {PRODUCERS} Java producers: {rate.strip()} transactions/s", flush=True)


with Cluster() as cluster:
    measure("Quorate", cluster.kafka)
    print(quorate("bench", "transactions", "--producers", PRODUCERS, "--duration", f"{SECONDS}s"), flush=True)
with tempfile.TemporaryDirectory() as directory, Kafka(directory, nodes=3) as kafka:
    measure("Apache Kafka", kafka.at)
    try:
        late_requests.check(kafka.at)
    except Exception as error:  # Kafka's faults are a result here.
        print(f"Apache Kafka with late requests: {error!r}")
