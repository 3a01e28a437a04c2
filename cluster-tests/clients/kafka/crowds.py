"""CONNECTIONS (default 1,000) connections that never log in, and as many clients that log in again after their node is killed
(SEC-20). Other clients continue meanwhile, memory stays within its bound, and no further broker is fenced."""

import os
import re
import resource
import socket
import struct
import subprocess
import time

from failover import LONGEST_GAP, PARTITIONS, TOPIC, Confluent
from secured import Servers, librdkafka_settings, port, until

CONNECTIONS = int(os.environ.get("CONNECTIONS", "1000"))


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
    number, unit = re.search(r"buffer_limit=([\d.]+) ?([MG])iB", cluster.log(1)).groups()
    bound = int(float(number) * 1024 ** (2 + "MG".index(unit)))
    print(f"{CONNECTIONS} connections with {name}: a writer's gap {gap:.2f} s, a new client {newcomer:.2f} s, closed after {closed:.0f} s, {most >> 20} of {bound >> 20} MiB", flush=True)
    assert max(gap, newcomer) <= LONGEST_GAP and most <= bound


def herd(cluster, folder):
    """The clients are in Go: one Python thread would need longer for so many handshakes than a node waits for a login."""
    nodes = [f"127.0.0.1:{port(node) + 2}" for node in (3, 1, 2)]
    command = ["timeout", "90", os.environ["FRANZ_GO_MEMBER"], "herd", folder, str(CONNECTIONS), *nodes]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as clients:
        assert clients.stdout.readline(), "the clients have not logged in"
        assert cluster.fencings() == 0
        begun = time.monotonic()
        cluster.kill(3)
        retries, took = clients.stdout.readline().strip(), time.monotonic() - begun
    assert retries and took <= 30, f"the clients are not back after {took:.0f} s"
    print(f"{CONNECTIONS} clients have logged in again {took:.1f} s after the kill, with {retries} retries", flush=True)
    assert cluster.fencings() == 1


def main():
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    # One principal gets only a share of the connections.
    with Servers(True, "--max-connections", str(max(12_000, CONNECTIONS * 3 // 2))) as cluster:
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
        herd(cluster, alice)


if __name__ == "__main__":
    main()
