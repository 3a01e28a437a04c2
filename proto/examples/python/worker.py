"""Works on a queue: prints each record that it receives, and accepts it.

Usage: worker.py NODE[,NODE...] QUEUE TOPIC...
"""

import itertools
import queue
import signal
import sys
import time

import grpc
from quorate.v1.groups_pb2 import WorkRequest
from quorate.v1.groups_pb2_grpc import GroupsStub

# Keepalive detects a node that freezes or loses power.
KEEPALIVE = {"grpc.keepalive_time_ms": 10000, "grpc.http2.ping_timeout_ms": 5000, "grpc.http2.max_pings_without_data": 0}


def print_record(delivery):
    """Returns the outcome: "accept", "release" to get the record again, or "reject" to give it up."""
    record = delivery.record
    print(delivery.topic, delivery.partition, record.offset, delivery.delivery_count, record.key, record.value)
    return "accept"


def work(nodes, group, topics, process):
    for node in itertools.cycle(nodes):
        channel = grpc.insecure_channel(node, list(KEEPALIVE.items()))
        requests = queue.SimpleQueue()
        requests.put(WorkRequest(join={"group": group, "topics": topics, "start": "POSITION_EARLIEST"}))
        try:
            for response in GroupsStub(channel).Work(iter(requests.get, None)):
                for delivery in response.deliveries.deliveries:
                    outcome = process(delivery)
                    requests.put(WorkRequest(**{outcome: {"ids": [delivery.id]}}))
                if response.confirmation.HasField("error"):  # The record may be delivered again.
                    print(response.confirmation.error.message, file=sys.stderr)
        except grpc.RpcError as error:
            print(error.details(), file=sys.stderr)
            if error.code().name not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"):
                sys.exit(1)
        requests.put(None)
        time.sleep(0.2)


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: sys.exit())  # The worker leaves the queue when the call ends.
    work(sys.argv[1].split(","), sys.argv[2], sys.argv[3:], print_record)
