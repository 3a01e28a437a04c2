"""A producer that can saturate a cluster on its own machine, because it sends the same requests over and over.
`.ci/bench` uses it to find the cost of a batch when each turn of a replica loop handles many."""

import os
import socket
import struct
import time
from concurrent.futures import ThreadPoolExecutor

from wire import Response, data, string

PRODUCE, METADATA = (0, 3), (3, 4)
NULL_STRING = struct.pack(">h", -1)
# The connections to each node, and the requests in flight on each connection.
CONNECTIONS, IN_FLIGHT = 4, 5
TIMEOUT = 60


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


def varint(number):
    number, encoded = (number << 1) ^ (number >> 63), b""
    while number > 127:
        encoded += bytes([number & 127 | 128])
        number >>= 7
    return encoded + bytes([number])


def crc32c(content):
    crc = 0xFFFFFFFF
    for byte in content:
        crc ^= byte
        for _ in range(8):
            crc = (crc >> 1) ^ (0x82F63B78 if crc & 1 else 0)
    return crc ^ 0xFFFFFFFF


def build_batch(records, record_size):
    """A batch without a producer ID, so that no copy of it is taken for a duplicate."""
    now = int(time.time() * 1000)
    checked = struct.pack(">hiqqqhii", 0, records - 1, now, now, -1, -1, -1, records)
    for number in range(records):
        record = b"\0\0" + varint(number) + varint(-1) + varint(record_size) + os.urandom(record_size) + b"\0"
        checked += varint(len(record)) + record
    return struct.pack(">q", 0) + data(struct.pack(">ibI", -1, 2, crc32c(checked)) + checked)


def request(api, body):
    return data(struct.pack(">hhi", *api, 0) + string("bench") + body)


def connect(address):
    host, port = address.rsplit(":", 1)
    connection = socket.create_connection((host, int(port)), TIMEOUT)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


def receive(reader):
    (size,) = struct.unpack(">i", reader.read(4))
    response = Response(reader.read(size))
    response.number("i")
    return response


def partitions_by_leader(address, topic):
    """The partitions whose replicas are all in sync, by the address of their leader."""
    with connect(address) as connection, connection.makefile("rb") as reader:
        connection.sendall(request(METADATA, array([string(topic)]) + b"\0"))
        response = receive(reader)

    def numbers():
        return [response.number("i") for _ in range(response.number("i"))]

    addresses, partitions = {}, {}
    _throttle = response.number("i")
    for _ in range(response.number("i")):
        node, host, port, _rack = response.number("i"), response.string(), response.number("i"), response.string()
        addresses[node] = f"{host}:{port}"
    _cluster, _controller, _topics = response.string(), response.number("i"), response.number("i")
    _error, _name, _is_internal = response.number("h"), response.string(), response.number("?")
    for _ in range(response.number("i")):
        _error, partition, leader = response.number("h"), response.number("i"), response.number("i")
        replicas, isr = numbers(), numbers()
        if leader in addresses and len(isr) == len(replicas):
            partitions.setdefault(addresses[leader], []).append(partition)
    return partitions


class Producer:
    """Each of its requests has one batch for every partition that the node leads, with `acks=all`."""

    def __init__(self, bootstrap, topic, partitions, batch):
        deadline = time.monotonic() + TIMEOUT
        while True:
            leaders = partitions_by_leader(bootstrap.split(",")[0], topic)
            self.requests = {}
            for address, numbers in leaders.items():
                batches = array([struct.pack(">i", number) + data(batch) for number in numbers])
                body = NULL_STRING + struct.pack(">hi", -1, TIMEOUT * 1000) + array([string(topic) + batches])
                self.requests[address] = request(PRODUCE, body)
            # A leader may not have opened its logs yet.
            if sum(map(len, leaders.values())) == partitions and not any(self.run(IN_FLIGHT, TIMEOUT)):
                return
            if time.monotonic() > deadline:
                raise TimeoutError(f"the partitions of {topic} accept no writes")
            time.sleep(0.1)

    def run(self, requests, seconds):
        """Sends up to this many requests on each connection, for up to `seconds`. Returns the error code of every batch."""
        deadline = time.monotonic() + seconds

        def send(address):
            codes, sent, received = [], 0, 0
            with connect(address) as connection, connection.makefile("rb") as reader:
                while True:
                    while sent < min(received + IN_FLIGHT, requests) and time.monotonic() < deadline:
                        connection.sendall(self.requests[address])
                        sent += 1
                    if received == sent:
                        return codes
                    response = receive(reader)
                    received += 1
                    _topics, _name, count = response.number("i"), response.string(), response.number("i")
                    results = response.content[response.at : response.at + 22 * count]
                    codes += [code for (code,) in struct.iter_unpack(">4xh16x", results)]

        addresses = list(self.requests) * CONNECTIONS
        with ThreadPoolExecutor(len(addresses)) as executor:
            return [code for codes in executor.map(send, addresses) for code in codes]
