"""Copies a topic exactly once, and converts the values to uppercase.

Usage: exactly_once.py NODE[,NODE...] GROUP INPUT OUTPUT
"""

import itertools
import queue
import sys
import time

import grpc
from google.rpc.error_details_pb2 import ErrorInfo
from grpc_status import rpc_status
from quorate.v1.common_pb2 import Record
from quorate.v1.groups_pb2 import SubscribeRequest
from quorate.v1.groups_pb2_grpc import GroupsStub

RETRIABLE_CODES = {"UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"}
# These errors mean that a rebalance or a failover has aborted the transaction.
RETRIABLE_REASONS = {
    "PARTITION_NOT_OWNED", "UNKNOWN_MEMBER_ID", "FENCED_MEMBER_EPOCH", "PRODUCER_FENCED", "INVALID_PRODUCER_EPOCH",
}
# Keepalive detects a node that freezes or loses power.
KEEPALIVE = {"grpc.keepalive_time_ms": 10000, "grpc.http2.ping_timeout_ms": 5000, "grpc.http2.max_pings_without_data": 0}

nodes, group, input_topic, output_topic = sys.argv[1:]


def transform(record):
    # Protobuf returns b"" for an absent field. Only HasField distinguishes a null key or a tombstone.
    key = record.key if record.HasField("key") else None
    value = record.value.upper() if record.HasField("value") else None
    return Record(key=key, value=value, headers=record.headers)


def process(channel, requests):
    profile = {"topics": [input_topic], "session_timeout_ms": 10_000}
    requests.put(SubscribeRequest(join={"group": group, "profile": profile, "start": "POSITION_EARLIEST"}))
    for response in GroupsStub(channel).Subscribe(iter(requests.get, None)):
        if response.HasField("records"):
            batch = response.records.records
            if batch.records:
                results = [transform(record) for record in batch.records]
                write = {"topic": output_topic, "partition": batch.partition, "records": {"records": results}}
                offset = {"topic": input_topic, "partition": batch.partition, "offset": batch.next_offset}
                # The node writes the results and commits the offset in one transaction.
                requests.put(SubscribeRequest(commit={"writes": [write], "offsets": [offset]}))
            requests.put(SubscribeRequest(credit={"bytes": response.records.bytes}))
        elif response.HasField("revoked"):
            requests.put(SubscribeRequest(release={"partitions": response.revoked.partitions}))
        elif response.HasField("interrupted"):
            if not response.interrupted.HasField("next"):
                sys.exit(f"fatal: {response.interrupted.message}")
            print(response.interrupted.message, file=sys.stderr)


def is_retriable(error):
    info = ErrorInfo()
    status = rpc_status.from_call(error)
    if status and status.details:
        status.details[0].Unpack(info)
    return error.code().name in RETRIABLE_CODES or info.reason in RETRIABLE_REASONS


for node in itertools.cycle(nodes.split(",")):
    requests = queue.SimpleQueue()
    try:
        with grpc.insecure_channel(node, list(KEEPALIVE.items())) as channel:
            process(channel, requests)
    except grpc.RpcError as error:
        if not is_retriable(error):
            sys.exit(f"fatal: {error.code().name}: {error.details()}")
        print(f"subscribing again: {error.details()}", file=sys.stderr)
    except KeyboardInterrupt:
        break
    finally:
        requests.put(None)  # Ends the stream of requests.
    time.sleep(0.2)
