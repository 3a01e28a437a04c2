"""Thousands of connections that never log in, and as many clients that log in again after their node is killed (SEC-20).
Other clients continue meanwhile, memory stays within its bound, and no healthy node is fenced."""

import contextlib
import os
import re
import socket
import struct
import subprocess
import time

import pytest
from harness import raise_open_file_limit, wait_until
from secured import Servers, librdkafka_settings
from tiers import by_tier, record_figure
from writers import PARTITIONS, TOPIC, Confluent

pytestmark = pytest.mark.nightly

# It takes thousands of handshakes at once to keep a node busy for longer than it takes to fence one.
CONNECTIONS = by_tier(1_000, 10_000, 10_000)
#: The time after which a node closes a connection that has not logged in.
LOGIN_TIMEOUT_SECONDS = 10
FIRST_BYTES = {
    "nothing": b"",
    "half-a-handshake": b"\x16\x03\x01\x02\x00\x01",
    "a-frame-of-100-MiB": struct.pack(">ihhih", 100 << 20, 18, 0, 0, -1) + bytes(70_000),
}


@pytest.fixture
def servers():
    raise_open_file_limit()
    # One principal gets only a share of the connections.
    with Servers(True, "--max-connections", str(max(12_000, CONNECTIONS * 3 // 2))) as servers:
        servers.run("topic", "create", TOPIC, "--partitions", PARTITIONS)
        yield servers


@pytest.fixture
def alice(servers):
    """The credentials directory of a user who may read and write."""
    folder = servers.create_user("alice")
    servers.allow_all("alice")
    return folder


def peak_memory(servers, node):
    """The most bytes that a node has had in memory."""
    with open(f"/proc/{servers.processes[node].pid}/status") as status:
        return int(re.search(r"VmHWM:\s*(\d+)", status.read())[1]) << 10


def buffer_limit(servers, node):
    """The bytes that a node allows itself for connections and records."""
    number, unit = re.search(r"buffer_limit=([\d.]+) ?([MG])iB", servers.log(node)).groups()
    return int(float(number) * 1024 ** (2 + "MG".index(unit)))


def wait_until_closed(connection):
    connection.settimeout(3 * LOGIN_TIMEOUT_SECONDS)
    with contextlib.suppress(ConnectionResetError):
        while connection.recv(4096):
            pass


@pytest.mark.parametrize("first_bytes", FIRST_BYTES.values(), ids=FIRST_BYTES.keys())
def test_connections_that_never_log_in_disturb_nobody(servers, alice, first_bytes):
    with Confluent(servers.kafka_bootstrap, librdkafka_settings(alice)) as writer, contextlib.ExitStack() as connections:
        writer.wait_for_writes()
        began = time.monotonic()
        for _ in range(CONNECTIONS):
            connection = connections.enter_context(socket.create_connection(("127.0.0.1", servers.port(1) + 2)))
            with contextlib.suppress(OSError):  # The node has closed it already.
                connection.send(first_bytes, socket.MSG_DONTWAIT)

        flooded_at = time.monotonic()
        servers.run("topic", "list")
        new_client_seconds = time.monotonic() - flooded_at

        wait_until_closed(connection)
        connections.close()
        writer.wait_for_writes()
        gap = writer.gap(began)

    record_figure("longest gap", gap, "s")
    record_figure("time for a new client", new_client_seconds, "s")
    record_figure("peak memory", peak_memory(servers, 1) / 2**20, "MiB")
    assert peak_memory(servers, 1) <= buffer_limit(servers, 1)
    assert servers.fencings() == 0
    # A client that is served only after the node has closed the other connections waits for most of their timeout.
    assert gap < LOGIN_TIMEOUT_SECONDS / 2
    assert new_client_seconds < LOGIN_TIMEOUT_SECONDS / 2


def test_all_clients_log_in_again_after_their_node_is_killed(servers, alice):
    # The clients are in Go: one Python thread would need longer for so many handshakes than a node waits for a login.
    nodes = [f"127.0.0.1:{servers.port(node) + 2}" for node in (3, 1, 2)]
    command = ["timeout", "180", os.environ["FRANZ_GO_MEMBER"], "herd", alice, str(CONNECTIONS), *nodes]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as clients:
        try:
            assert clients.stdout.readline(), "the clients have not logged in"
            assert servers.fencings() == 0

            killed_at = time.monotonic()
            servers.kill(3)
            retries = clients.stdout.readline()
            assert retries, "the clients have not logged in again"
        finally:
            # `timeout` forwards this signal, which it could not do with SIGKILL.
            clients.terminate()

    record_figure("time to log in again", time.monotonic() - killed_at, "s")
    record_figure("retries", int(retries), "retries")
    assert wait_until("node 3 to be fenced", servers.fencings) == 1
