"""Members of groups that speak Kafka's protocol themselves: thousands of them fit into one process."""

import asyncio
import struct
import uuid

FIND_COORDINATOR, JOIN, BEAT, SYNC, COMMIT, FETCH = (10, 0), (11, 2), (12, 1), (14, 1), (8, 2), (9, 1)
CONSUMER_BEAT = (68, 1)
REBALANCING = 27
LOADING = 14
# Another node coordinates the group now, or will in a moment.
MOVING = {14, 15, 16}


def string(text):
    return struct.pack(">h", len(text)) + text.encode()


def data(content):
    return struct.pack(">i", len(content)) + content


def compact(text):
    """A string of a flexible version, of at most 126 bytes, or null."""
    return b"\0" if text is None else bytes([len(text) + 1]) + text.encode()


class Response:
    """Reads the fields of a response one after another."""

    def __init__(self, content):
        self.content, self.at = content, 0

    def number(self, kind):
        size = struct.calcsize(kind)
        self.at += size
        return struct.unpack(">" + kind, self.content[self.at - size : self.at])[0]

    def bytes(self, kind="i"):
        size = self.number(kind)
        self.at += max(size, 0)
        return self.content[self.at - max(size, 0) : self.at]

    def string(self):
        return self.bytes("h").decode()


class Connection:
    """A connection to one node."""

    @classmethod
    async def open(cls, address):
        self = cls()
        host, port = address.rsplit(":", 1)
        async with asyncio.timeout(5):
            self.reader, self.writer = await asyncio.open_connection(host, int(port))
        return self

    async def call(self, api, body):
        """Sends a request and returns its response.

        Raises OSError, EOFError or TimeoutError if the connection breaks or says nothing for long."""
        self.writer.write(data(struct.pack(">hhi", *api, 0) + string("a-test") + body))
        async with asyncio.timeout(60):
            size = await self.reader.readexactly(4)
        response = Response(await self.reader.readexactly(struct.unpack(">i", size)[0]))
        response.number("i")
        return response

    def close(self):
        self.writer.close()


async def coordinator(nodes, group):
    """The address of a group's coordinator. Raises TimeoutError if there is none for 30 s."""
    async with asyncio.timeout(30):
        while True:
            for node in nodes:
                try:
                    connection = await Connection.open(node)
                    found = await connection.call(FIND_COORDINATOR, string(group))
                    connection.close()
                except (OSError, EOFError):
                    continue
                error, _, host, port = found.number("h"), found.number("i"), found.string(), found.number("i")
                if error == 0:
                    return f"{host}:{port}"
            await asyncio.sleep(0.01)


def coordinator_node(cluster, group):
    """The node that coordinates a group, which need not exist."""
    nodes = cluster.kafka_bootstrap.split(",")
    return nodes.index(asyncio.run(coordinator(nodes, group))) + 1


class Member:
    """A member of a group whose leader assigns nothing to anybody."""

    def __init__(self, nodes, group, session_seconds=30):
        self.nodes, self.group, self.id, self.connection = nodes, group, "", None
        self.session_ms = session_seconds * 1000

    async def connect(self):
        """Raises TimeoutError if the group has no coordinator that answers for 30 s."""
        async with asyncio.timeout(30):
            while True:
                try:
                    self.connection = await Connection.open(await coordinator(self.nodes, self.group))
                    return
                except (OSError, EOFError):
                    await asyncio.sleep(0.01)

    async def join(self):
        """Joins the group, or its next generation."""
        if self.connection is None:
            await self.connect()
        while True:
            joining = string(self.group) + struct.pack(">ii", self.session_ms, 60_000) + string(self.id) + string("consumer")
            joining += struct.pack(">i", 1) + string("range") + data(b"")
            joined = await self.connection.call(JOIN, joining)
            _, error, self.generation = joined.number("i"), joined.number("h"), joined.number("i")
            assert error == 0, f"JoinGroup: {error}"
            _, _, self.id = joined.string(), joined.string(), joined.string()
            synced = await self.connection.call(SYNC, self.named() + struct.pack(">i", 0))
            _, error = synced.number("i"), synced.number("h")
            if error == 0:
                return
            assert error == REBALANCING, f"SyncGroup: {error}"

    def named(self):
        return string(self.group) + struct.pack(">i", self.generation) + string(self.id)

    async def heartbeat(self):
        """Returns the error code."""
        answer = await self.connection.call(BEAT, self.named())
        _, error = answer.number("i"), answer.number("h")
        return error

    async def commit(self, topic, partition, offset):
        """Returns the error code."""
        place = struct.pack(">i", 1) + string(topic) + struct.pack(">i", 1)
        place += struct.pack(">iq", partition, offset) + string("")
        answer = await self.connection.call(COMMIT, self.named() + struct.pack(">q", -1) + place)
        answer.number("i"), answer.string(), answer.number("i"), answer.number("i")
        return answer.number("h")

    async def committed(self, topic, partition):
        place = struct.pack(">i", 1) + string(topic) + struct.pack(">ii", 1, partition)
        answer = await self.connection.call(FETCH, string(self.group) + place)
        answer.number("i"), answer.string(), answer.number("i"), answer.number("i")
        return answer.number("q")


class ConsumerMember(Member):
    """A member with the new protocol (KIP-848) and one topic. Like Kafka's clients, it sends only the fields that changed."""

    def __init__(self, nodes, group, topic):
        super().__init__(nodes, group)
        self.topic, self.id, self.epoch = topic, str(uuid.uuid4()), 0
        self.partitions = []
        # The encoded assignment that the next heartbeat must acknowledge, and the seconds until that heartbeat is due.
        self.unacknowledged, self.interval = None, 0

    async def heartbeat(self):
        """Joins or sends a heartbeat. Returns the error code."""
        null, empty, no_tags = b"\0", b"\1", b"\0"
        request = no_tags + compact(self.group) + compact(self.id) + struct.pack(">i", self.epoch) + null + null
        if self.epoch == 0:
            request += struct.pack(">i", 300_000) + b"\2" + compact(self.topic) + null + null + empty
        else:
            request += struct.pack(">i", -1) + null + null + null + (self.unacknowledged or null)
        answer = await self.connection.call(CONSUMER_BEAT, request + no_tags)
        _tags, _throttle, error = answer.number("B"), answer.number("i"), answer.number("h")
        if error != 0:
            return error

        for _message_and_member_id in range(2):
            length = answer.number("B")
            answer.at += max(length - 1, 0)
        self.epoch, self.interval = answer.number("i"), answer.number("i") / 1000
        self.unacknowledged = None
        if answer.number("b") == 1:
            start, partitions = answer.at, []
            for _ in range(answer.number("B") - 1):
                _topic_id = answer.number("16s")
                partitions += [answer.number("i") for _ in range(answer.number("B") - 1)]
                _tags = answer.number("B")
            if sorted(partitions) != self.partitions:
                self.partitions, self.unacknowledged, self.interval = sorted(partitions), answer.content[start : answer.at], 0
        return 0
