"""Measures the transactions per second of three nodes of Quorate and of Apache Kafka, with the same Java program."""

import pathlib

import pytest
from apache_kafka import Kafka, java
from confluent_kafka.admin import AdminClient, NewTopic
from late_requests import check_late_requests
from tiers import by_tier, record_figure

pytestmark = pytest.mark.long

PRODUCERS = by_tier(4, 16, 64)
# The duration of the measurement, and of the warm-up before it.
SECONDS = by_tier(3, 10, 30)
TOPIC = "load"


def measure(at):
    admin = AdminClient({"bootstrap.servers": at, "log_level": 0})
    topic = NewTopic(TOPIC, 3, 3, config={"min.insync.replicas": "2"})
    admin.create_topics([topic], request_timeout=120)[TOPIC].result()

    rate = java(pathlib.Path(__file__).with_name("TransactionLoad.java"), at, TOPIC, PRODUCERS, SECONDS)
    record_figure("Java producers", int(rate), "transactions/s")


def test_producers_commit_transactions_on_quorate(cluster):
    measure(cluster.kafka_bootstrap)

    report = cluster.json("bench", "transactions", "--producers", PRODUCERS, "--duration", f"{SECONDS}s")
    record_figure("gRPC producers", report["records_per_second"], "transactions/s")


def test_producers_commit_transactions_on_apache_kafka(tmp_path):
    with Kafka(tmp_path, nodes=3) as kafka:
        measure(kafka.at)

        failures = 0
        try:
            check_late_requests(kafka.at)
        except Exception as error:  # A failure of Apache Kafka is a result here.
            print(f"Apache Kafka with late requests: {error!r}")
            failures = 1
        record_figure("failed runs with late requests", failures, "runs")
