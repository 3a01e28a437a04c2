"""The proxies between a page and the nodes: a load balancer for TCP, and nginx."""

import contextlib
import random
import socket
import socketserver
import subprocess
import threading

from harness import wait_until

# Apart from paths and addresses, these are nginx's defaults.
NGINX_CONFIG = """
daemon off; master_process off; pid nginx.pid; events {{}}
http {{
    access_log access.log;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
    upstream quorate {{ {servers} }}
    server {{ listen 127.0.0.1:{port}; root .; location /v1/ {{ proxy_pass http://quorate; }} }}
}}
"""


@contextlib.contextmanager
def run_nginx(directory, addresses):
    """Serves the API and the files in `directory`, which also gets access.log. Yields the URL."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    servers = " ".join(f"server {address};" for address in addresses.values())
    (directory / "nginx.conf").write_text(NGINX_CONFIG.format(servers=servers, port=port))

    with subprocess.Popen(["nginx", "-p", directory, "-c", "nginx.conf", "-e", "error.log"]) as nginx:
        try:
            wait_until("nginx to start", (directory / "nginx.pid").exists)
            yield f"http://127.0.0.1:{port}"
        finally:
            nginx.terminate()


def copy(source, destination):
    """Forwards data until either connection ends, and then ends both."""
    with contextlib.suppress(OSError):
        while data := source.recv(1 << 16):
            destination.sendall(data)
    for connection in (source, destination):
        with contextlib.suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)


class Proxy(socketserver.ThreadingTCPServer):
    """Connects each client to a randomly chosen node that is running."""

    daemon_threads = True

    def __init__(self, addresses):
        super().__init__(("127.0.0.1", 0), None)
        self.addresses = addresses
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        # The node of each connection that began with a request for an event stream, in order.
        self.stream_nodes = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def finish_request(self, client, _):
        # A browser also opens connections in advance, so the node is chosen when the request arrives.
        request = client.recv(1 << 16, socket.MSG_PEEK)
        for node in random.sample(list(self.addresses), len(self.addresses)):
            host, port = self.addresses[node].split(":")
            try:
                upstream = socket.create_connection((host, int(port)))
            except OSError:
                continue

            if b"text/event-stream" in request:
                self.stream_nodes.append(node)
            with upstream:
                threading.Thread(target=copy, args=(client, upstream), daemon=True).start()
                copy(upstream, client)
            return
