"""Proxies between a link and its source, which delay or damage the traffic."""

import contextlib
import queue
import socket
import struct
import threading
import time


def _start_thread(function, *arguments):
    def run():
        # Either side may close its connection at any time.
        with contextlib.suppress(OSError):
            function(*arguments)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    return thread


def _shut_down(*sockets):
    for it in sockets:
        with contextlib.suppress(OSError):
            it.shutdown(socket.SHUT_RDWR)


class Proxy:
    """Serves the advertised ports of a `Source` until the end of the `with` block. A subclass implements `relay`."""

    def __init__(self, source):
        self.ports = source.proxy_ports
        self.sockets = set()

    def __enter__(self):
        for port, broker_port in self.ports.items():
            listener = socket.create_server(("127.0.0.1", port))
            self.sockets.add(listener)
            _start_thread(self._accept, listener, broker_port)
        return self

    def __exit__(self, *_):
        _shut_down(*self.sockets.copy())

    def _accept(self, listener, broker_port):
        with listener:
            while True:
                _start_thread(self._serve, listener.accept()[0], broker_port)

    def _serve(self, client, broker_port):
        with client, socket.create_connection(("127.0.0.1", broker_port)) as broker:
            for it in [client, broker]:
                it.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.sockets |= {client, broker}
            try:
                self.relay(client, broker)
            finally:
                self.sockets -= {client, broker}


class DelayingProxy(Proxy):
    """Adds a round trip time. Unlike a real network, it does not make TCP wait for its window."""

    def __init__(self, source, round_trip):
        super().__init__(source)
        self.delay = round_trip / 2

    def relay(self, client, broker):
        requests = _start_thread(self._forward, client, broker)
        self._forward(broker, client)
        requests.join()

    def _forward(self, sender, receiver):
        chunks = queue.SimpleQueue()

        def receive():
            try:
                while chunk := sender.recv(1 << 20):
                    chunks.put((time.monotonic() + self.delay, chunk))
            finally:
                chunks.put(None)

        _start_thread(receive)
        try:
            for due, chunk in iter(chunks.get, None):
                time.sleep(max(due - time.monotonic(), 0))
                receiver.sendall(chunk)
        finally:
            _shut_down(sender, receiver)


class DamagingProxy(Proxy):
    """For a source without TLS. `damage` maps API keys to functions from a response to the bytes that the link gets in its
    place. A response begins with its correlation ID, and the result with a size."""

    def __init__(self, source):
        super().__init__(source)
        self.damage = {}

    def relay(self, client, broker):
        with client.makefile("rb") as requests, broker.makefile("rb") as responses:
            while request := _read_frame(requests):
                broker.sendall(frame(request))
                if not (response := _read_frame(responses)):
                    return
                (api_key,) = struct.unpack_from(">h", request)
                client.sendall(self.damage.get(api_key, frame)(response))


def frame(content):
    return struct.pack(">i", len(content)) + content


def _read_frame(reader):
    size = reader.read(4)
    return reader.read(int.from_bytes(size, "big")) if len(size) == 4 else None
