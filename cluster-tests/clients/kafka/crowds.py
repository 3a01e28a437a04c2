"""CONNECTIONS (default 1,000) connections that never log in, and as many clients that log in again after their node is killed
(SEC-20). Other clients go on meanwhile, memory stays within its bound, and no further broker is fenced."""

import asyncio
import asyncio.sslproto
import base64
import functools
import hashlib
import hmac
import os
import re
import resource
import socket
import struct
import time

from failover import LONGEST_GAP, PARTITIONS, TOPIC, Confluent
from secured import Servers, librdkafka_settings, password_of, port, tls_context, until

CONNECTIONS = int(os.environ.get("CONNECTIONS", "1000"))
# The buffer of each connection would otherwise take 256 KiB.
asyncio.sslproto.SSLProtocol.max_size = 4096


def memory(cluster, node):
    """The most bytes that a node has had in memory."""
    with open(f"/proc/{cluster.processes[node].pid}/status") as status:
        return int(re.search(r"VmHWM:\s*(\d+)", status.read())[1]) << 10


def flood(cluster, writer, name, sent):
    begun, sockets = time.monotonic(), []
    for _ in range(CONNECTIONS):
        sockets.append(socket.create_connection(("127.0.0.1", port(1) + 2)))
        try:
            sockets[-1].send(sent, socket.MSG_DONTWAIT)
        except OSError:
            pass  # The node has closed it already.
    asked = time.monotonic()
    cluster.run("topic", "list")
    newcomer = time.monotonic() - asked
    sockets[-1].settimeout(30)
    try:
        while sockets[-1].recv(4096):
            pass
    except ConnectionResetError:
        pass
    closed = time.monotonic() - asked
    for it in sockets:
        it.close()
    gap, most = writer.gap(begun), memory(cluster, 1)
    number, unit = re.search(r"memory_limit=([\d.]+) ?([MG])iB", cluster.log(1)).groups()
    bound = int(float(number) * 1024 ** (2 + "MG".index(unit)))
    print(f"{CONNECTIONS} connections with {name}: a writer's gap {gap:.2f} s, a new client {newcomer:.2f} s, closed after {closed:.0f} s, {most >> 20} of {bound >> 20} MiB", flush=True)
    assert max(gap, newcomer) <= LONGEST_GAP and most <= bound


@functools.cache
def keys(password, salt, iterations):
    client_key = hmac.digest(hashlib.pbkdf2_hmac("sha256", password.encode(), base64.b64decode(salt), iterations), b"Client Key", "sha256")
    return client_key, hashlib.sha256(client_key).digest()


async def log_in(node, context, password):
    """A connection of alice, who logs in by SCRAM-SHA-256."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port(node) + 2, ssl=context)

    async def call(key, version, body):
        writer.write(struct.pack(">ihhih", len(body) + 10, key, version, 0, -1) + body)
        response = await reader.readexactly(int.from_bytes(await reader.readexactly(4)))
        assert response[4:6] == b"\0\0", response
        return response[12:]

    authenticate = lambda text: call(36, 0, struct.pack(">i", len(text)) + text.encode())
    await call(17, 1, b"\0\x0dSCRAM-SHA-256")
    first = f"n=alice,r={os.urandom(12).hex()}"
    challenge = (await authenticate(f"n,,{first}")).decode()
    fields = dict(field.split("=", 1) for field in challenge.split(","))
    client_key, stored_key = keys(password, fields["s"], int(fields["i"]))
    final = f"c=biws,r={fields['r']}"
    signature = hmac.digest(stored_key, f"{first},{challenge},{final}".encode(), "sha256")
    await authenticate(f"{final},p={base64.b64encode(bytes(a ^ b for a, b in zip(client_key, signature))).decode()}")
    return reader, writer


async def herd(cluster, folder):
    context, password, retries = tls_context(folder), password_of(folder), [0]

    async def arrive(node):
        """Like Kafka's clients, it tries again after a second if the node closes the connection."""
        while True:
            try:
                return await log_in(node, context, password)
            except (OSError, asyncio.IncompleteReadError):
                retries[0] += 1
                await asyncio.sleep(1)

    async def move(number, connection):
        try:
            await connection[0].read()
        except OSError:
            pass  # The node was killed.
        connection[1].transport.abort()
        return await arrive(1 + number % 2)

    connections = await asyncio.wait_for(asyncio.gather(*(arrive(3) for _ in range(CONNECTIONS))), 120)
    assert cluster.fencings() == 0
    begun, retries[0] = time.monotonic(), 0
    cluster.kill(3)
    moved = await asyncio.wait_for(asyncio.gather(*(move(*it) for it in enumerate(connections))), 30)
    print(f"{CONNECTIONS} clients have logged in again {time.monotonic() - begun:.1f} s after the kill, with {retries[0]} retries", flush=True)
    assert cluster.fencings() == 1
    for _, writer in moved:
        writer.transport.abort()


def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    with Servers(True) as cluster:
        cluster.run("topic", "create", TOPIC, "--partitions", PARTITIONS)
        alice = cluster.create_user("alice")
        cluster.allow_all("alice")
        writer = Confluent(cluster.kafka, librdkafka_settings(alice))
        writer.start()
        until("the writer", lambda: all(writer.times))
        large = struct.pack(">ihhih", 100 << 20, 18, 0, 0, -1) + bytes(70_000)
        for name, sent in [("nothing", b""), ("half a handshake", b"\x16\x03\x01\x02\x00\x01"), ("a frame of 100 MiB", large)]:
            flood(cluster, writer, name, sent)
        writer.stop.set()
        writer.join(90)
        assert not writer.errors, writer.errors[:3]
        asyncio.run(herd(cluster, alice))


if __name__ == "__main__":
    main()
