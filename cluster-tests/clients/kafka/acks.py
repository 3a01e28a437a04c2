"""Writes 50 records a second to each of the first PARTITIONS partitions with librdkafka, and prints the partition of each
record that is acknowledged. For tests/timing/vanished.rs.

acks.py BOOTSTRAP TOPIC PARTITIONS [SETTING=VALUE ...]"""

import sys
import time

import confluent_kafka

EVERY = 0.02


def on_delivery(error, message):
    if error:
        print(error, file=sys.stderr)
    else:
        print(message.partition(), flush=True)


def main(bootstrap, topic, partitions, *settings):
    producer = confluent_kafka.Producer(
        {"bootstrap.servers": bootstrap, "log_level": 2, **dict(setting.split("=") for setting in settings)}
    )
    while True:
        for partition in range(int(partitions)):
            producer.produce(topic, b"record", partition=partition, on_delivery=on_delivery)
        due = time.monotonic() + EVERY
        while (left := due - time.monotonic()) > 0:
            producer.poll(max(left, 0.001))


if __name__ == "__main__":
    main(*sys.argv[1:])
