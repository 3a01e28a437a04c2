"""Records what each client sends while it writes and reads a few records, and what it gets. Two of them also read as
members of a group with the new protocol. `kafka_frames.rs` sends the same requests again and compares the responses byte for
byte.

`.ci/kafka record` writes `cluster-tests/golden/kafka-frames.txt` again: one request a line, as client, connection,
request and response. Values that differ from run to run are replaced by fixed ones of the same length.
"""

import asyncio
import json
import subprocess
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

import exchange
from apache_kafka import java
from consumers import Librdkafka, wait_for
from harness import BINARY, free_ports, print_log, run, wait_until

GOLDEN = Path(__file__).parents[2] / "golden" / "kafka-frames.txt"
GRPC, KAFKA, PROXY, INTERNAL = (free_ports() for _ in range(4))
HOST = b"127.0.0.1"
FETCH = b"\0\1"
CLIENTS = {"confluent": "gzip", "kcat": "none", "kafka_python": "snappy", "aiokafka": "lz4", "java": "zstd"}


class Recorder:
    """A proxy that keeps each request with its response."""

    def __init__(self):
        self.connections = 0
        self.requests = []

    async def serve(self, started):
        server = await asyncio.start_server(self.connect, HOST.decode(), PROXY)
        started.set()
        await server.serve_forever()

    async def connect(self, reader, writer):
        self.connections += 1
        number, waiting = self.connections, asyncio.Queue()
        from_node, to_node = await asyncio.open_connection(HOST.decode(), KAFKA)
        responses = asyncio.create_task(self.copy_responses(from_node, writer, waiting))
        try:
            while True:
                frame = await read_frame(reader)
                request = [number, frame, None, time.monotonic()]
                self.requests.append(request)
                waiting.put_nowait(request)
                to_node.write(frame)
        except (asyncio.IncompleteReadError, ConnectionError):
            to_node.close()
            responses.cancel()

    async def copy_responses(self, from_node, writer, waiting):
        while True:
            frame = await read_frame(from_node)
            request = await waiting.get()
            # A fetch that found no records would keep the test waiting, too.
            waited = request[1][4:6] == FETCH and time.monotonic() - request[3] > 0.2
            request[2] = None if waited else frame
            writer.write(frame)


async def read_frame(reader):
    size = await reader.readexactly(4)
    return size + await reader.readexactly(int.from_bytes(size))


def port(number):
    return HOST + number.to_bytes(4)


def main():
    recorder, started = Recorder(), threading.Event()
    threading.Thread(target=lambda: asyncio.run(recorder.serve(started)), daemon=True).start()
    started.wait()
    with tempfile.TemporaryDirectory() as directory, tempfile.NamedTemporaryFile() as log:
        addresses = [
            *("--listen", f"127.0.0.1:{GRPC}", "--internal-listen", f"127.0.0.1:{INTERNAL}"),
            *("--kafka-listen", f"127.0.0.1:{KAFKA}@127.0.0.1:{PROXY}"),
        ]
        identity = ["--node-id", "1", "--data-dir", directory, "--controllers", f"1@127.0.0.1:{INTERNAL}"]
        node = subprocess.Popen([BINARY, "server", *identity, *addresses], stderr=log)
        try:
            record(recorder)
        except Exception:
            print_log(f"the node (exit status {node.poll()})", log.name)
            raise
        finally:
            node.terminate()
            node.wait(timeout=60)


def is_ready():
    try:
        urllib.request.urlopen(f"http://127.0.0.1:{GRPC}/readyz").close()
    except OSError:
        return False
    return True


def run_for_json(*arguments):
    return json.loads(run([BINARY, *arguments, "--bootstrap", f"127.0.0.1:{GRPC}", "--output", "json"]))


def read_in_group_confluent(at, count):
    member = Librdkafka(at, "rdkafka", "of-confluent", exchange.TOPIC)
    wait_for("the records", [member], lambda: len(member.records) == count)
    member.close()


def read_in_group_java(at, count):
    of = ["--bootstrap-server", at, "--topic", exchange.TOPIC, "--group", "of-java", "--command-property", "group.protocol=consumer"]
    java(f"{exchange.TOOLS}.consumer.ConsoleConsumer", *of, "--from-beginning", "--max-messages", str(count))


GROUP_READERS = {"confluent": read_in_group_confluent, "java": read_in_group_java}


def record(recorder):
    wait_until("the node to be ready", is_ready)
    topic_id = run_for_json("topic", "create", exchange.TOPIC, "--partitions", "1")["topic_id"]
    cluster = run_for_json("cluster", "status")["cluster_id"]
    fixed = [
        (cluster.encode(), b"c" * 32),
        (bytes.fromhex(topic_id), b"t" * 16),
        (port(PROXY), port(9092)),
    ]
    lines, written = [], 0
    for client, codec in CLIENTS.items():
        batch = exchange.records(client, codec)[:3]
        exchange.CLIENTS[client].write(f"127.0.0.1:{PROXY}", codec, batch)
        written += len(batch)
        exchange.CLIENTS[client].read(f"127.0.0.1:{PROXY}", written)
        if client in GROUP_READERS:
            GROUP_READERS[client](f"127.0.0.1:{PROXY}", written)
        # The client's connections are closed, and nothing more arrives.
        time.sleep(0.2)
        answered = [request for request in recorder.requests if request[2] is not None]
        recorder.requests.clear()
        for number, *frames, _ in answered:
            for value, replacement in fixed:
                frames = [frame.replace(value, replacement) for frame in frames]
            lines.append(" ".join([client, str(number), *(frame.hex() for frame in frames)]))
        print(f"{client}: {len(answered)} requests", flush=True)
    GOLDEN.parent.mkdir(exist_ok=True)
    GOLDEN.write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
