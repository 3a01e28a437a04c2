"""A worker of a queue: queue_worker.py NODES QUEUE TOPIC LIBRARY[#NUMBER]. queue_workers.py describes its jobs and events.

The two libraries are in different virtual environments, so each is imported only when it is used."""

import os
import sys
import threading
import time

NODES, QUEUE, TOPIC, NAME = sys.argv[1:]
LIBRARY = NAME.split("#")[0]
IS_IMPLICIT = LIBRARY == "librdkafka-implicit"
HALT_STATUS = 3


def report(*words):
    print(time.monotonic_ns(), NAME, *words, flush=True)


def encode(field):
    return "null" if field is None else f"x{field.hex()}"


def outcome_of(job, count):
    if job in ("halt", "throw"):
        return job
    if IS_IMPLICIT:
        return "throw" if job == "fail" else "accept"
    if job == "fail" or (job == "release" and count == 1):
        return "release"
    return "reject" if job == "reject" else "accept"


def process(partition, offset, count, timestamp, key, value, headers):
    """Takes as long as the record says, reports it, and returns its job and its outcome."""
    job, *arguments = (value or b"").decode("latin-1").split(" ")
    if arguments and arguments[0].endswith("ms"):
        time.sleep(int(arguments[0].removesuffix("ms")) / 1_000)
    outcome = outcome_of(job, count)

    headers = [f"{name}={encode(field)}" for name, field in headers]
    report("record", partition, offset, count, outcome, timestamp, encode(key), encode(value), *headers)
    if outcome == "halt":
        os._exit(HALT_STATUS)
    return job, outcome


def work_with_librdkafka():
    from confluent_kafka import AcknowledgeType, KafkaException, ShareConsumer

    def acknowledged(offsets, error):
        if error:
            report("refused", offsets, error)

    def work(consumer):
        """Polls until the program ends or a job makes the consumer close."""
        is_last_poll = False
        while not is_last_poll and end_of_input.is_alive():
            for record in consumer.poll(0.2):
                if record.error():
                    raise KafkaException(record.error())
                content = record.timestamp()[1], record.key(), record.value(), record.headers() or []
                job, outcome = process(record.partition(), record.offset(), record.delivery_count(), *content)
                if outcome == "throw":
                    return
                if not IS_IMPLICIT:
                    consumer.acknowledge(record, AcknowledgeType[outcome.upper()])
                is_last_poll |= job == "last"
        consumer.commit_sync()

    end_of_input = threading.Thread(target=sys.stdin.read, daemon=True)
    end_of_input.start()
    settings = {"bootstrap.servers": NODES, "group.id": QUEUE, "client.id": NAME, "log_level": 0}
    if not IS_IMPLICIT:
        settings["share.acknowledgement.mode"] = "explicit"
    if "MAX_POLL_RECORDS" in os.environ:
        settings["max.poll.records"] = os.environ["MAX_POLL_RECORDS"]

    try:
        while end_of_input.is_alive():
            with ShareConsumer(settings) as consumer:
                consumer.set_acknowledgement_commit_callback(acknowledged)
                consumer.subscribe([TOPIC])
                work(consumer)
            report("closed")
    except KafkaException as error:
        report("error", error)


def work_with_grpc():
    """Runs the loop of the example in proto/examples/python."""
    from worker import work

    def optional(message, field):
        return getattr(message, field) if message.HasField(field) else None

    def process_delivery(delivery):
        record = delivery.record
        headers = [(header.key, optional(header, "value")) for header in record.headers]
        content = record.timestamp_ms, optional(record, "key"), optional(record, "value"), headers
        _, outcome = process(delivery.partition, record.offset, delivery.delivery_count, *content)
        return outcome

    def exit_at_end_of_input():
        while os.read(sys.stdin.fileno(), 1):
            pass
        os._exit(0)

    threading.Thread(target=exit_at_end_of_input, daemon=True).start()
    work(NODES.split(","), QUEUE, [TOPIC], process_delivery)


if __name__ == "__main__":
    if LIBRARY == "grpc":
        work_with_grpc()
    else:
        work_with_librdkafka()
