"""Joins a consumer group and prints the records that it receives.

Usage: group_member.py NODE[,NODE...] GROUP TOPIC...
"""

import itertools
import queue
import signal
import sys
import time

import grpc
from quorate.v1.groups_pb2 import SubscribeRequest
from quorate.v1.groups_pb2_grpc import GroupsStub

LIMIT = 72 << 20  # A record can be up to 64 MiB, but gRPC's default message limit is 4 MiB.
# Keepalive detects a node that freezes or loses power.
KEEPALIVE = {"grpc.keepalive_time_ms": 10000, "grpc.http2.ping_timeout_ms": 5000, "grpc.http2.max_pings_without_data": 0}
profile = {"topics": sys.argv[3:], "session_timeout_ms": 10_000}
join = {"group": sys.argv[2], "profile": profile, "start": "POSITION_EARLIEST", "auto_commit": True}
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *_: sys.exit())  # The member leaves the group when the call ends.
for node in itertools.cycle(sys.argv[1].split(",")):
    channel = grpc.insecure_channel(node, [("grpc.max_receive_message_length", LIMIT), *KEEPALIVE.items()])
    requests = queue.SimpleQueue()
    requests.put(SubscribeRequest(join=join | {"receive_limit_bytes": LIMIT}))
    try:
        for response in GroupsStub(channel).Subscribe(iter(requests.get, None)):
            for record in (batch := response.records.records).records:
                print(response.records.topic, batch.partition, record.offset, record.key, record.value)
            if response.HasField("interrupted"):
                print(response.interrupted.message, file=sys.stderr)
            requests.put(SubscribeRequest(credit={"bytes": response.records.bytes}))
    except grpc.RpcError as error:
        print(error.details(), file=sys.stderr)
        if error.code().name not in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "RESOURCE_EXHAUSTED"):
            sys.exit(1)
    requests.put(None)
    time.sleep(0.2)
