"""exactly_once.py NODE[,NODE…] GROUP INPUT OUTPUT writes each record once more, in capitals."""
import itertools, queue, sys, time
import grpc
from quorate.v1.groups_pb2 import SubscribeRequest as Ask
from quorate.v1.groups_pb2_grpc import GroupsStub

nodes, group, source, sink = sys.argv[1:]
profile = {"topics": [source], "session_timeout_ms": 10_000}
for node in itertools.cycle(nodes.split(",")):
    asks = queue.SimpleQueue()
    asks.put(Ask(join={"group": group, "profile": profile, "start": "POSITION_EARLIEST"}))
    try:
        for told in GroupsStub(grpc.insecure_channel(node)).Subscribe(iter(asks.get, None)):
            if (read := told.records.records).records:
                results = [{"key": it.key, "value": it.value.upper()} for it in read.records]
                write = {"topic": sink, "partition": read.partition, "records": {"records": results}}
                offset = {"topic": source, "partition": read.partition, "offset": read.next_offset}
                asks.put(Ask(commit={"writes": [write], "offsets": [offset]}))  # both or neither
            if told.HasField("revoked"):
                asks.put(Ask(give_up={"partitions": told.revoked.partitions}))
            asks.put(Ask(credit={"bytes": told.records.bytes}))
    except grpc.RpcError as error:  # the next call goes on where the last transaction ended
        print(error.details(), file=sys.stderr)
    asks.put(None)
    time.sleep(0.2)
