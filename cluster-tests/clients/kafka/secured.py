"""What the security tests share: three servers that a test secures itself, and client settings from a credentials directory."""

import base64
import json
import os
import re
import shutil
import ssl
import subprocess
import tempfile
import urllib.request
from pathlib import Path

from harness import BINARY, free_ports, print_log, wait_until

NODES = (1, 2, 3)


def librdkafka_settings(folder):
    return dict(line.split("=", 1) for line in (folder / "librdkafka.conf").read_text().splitlines())


def password_of(folder):
    return (folder / "login").read_text().strip().split(":", 1)[1]


def tls_context(folder):
    context = ssl.create_default_context(cafile=folder / "ca.crt")
    if (folder / "tls.crt").exists():
        context.load_cert_chain(folder / "tls.crt", folder / "tls.key")
    return context


class Servers:
    """Three processes of `quorate server`. They end with the `with` block. No output of the nodes or of the commands may have a
    password or a key of the test in it (SEC-29)."""

    def __init__(self, is_secure, *flags):
        self.flags = flags
        self.root = Path(tempfile.mkdtemp())
        self.certs = self.root / "certs"
        self.ports = {node: free_ports(3) for node in NODES}
        self.kafka_bootstrap = ",".join(f"127.0.0.1:{self.port(node) + 2}" for node in NODES)
        self.bootstrap = ",".join(f"127.0.0.1:{self.port(node)}" for node in NODES)
        self.processes, self.outputs, self.secrets = {}, [], set()
        # The folder of the commands.
        self.admin = None
        self.make_certificates()
        if is_secure:
            self.copy_folders()
            self.admin = self.certs / "root"

    def __enter__(self):
        try:
            for node in NODES:
                self.start(node)
            wait_until("three active nodes", lambda: all(self.is_ready(node) for node in NODES))
        except BaseException as failure:
            self.__exit__(failure)
            raise
        return self

    def __exit__(self, failure, *_):
        try:
            if not failure:
                self.read_pages()
                self.kill_all()
                self.check_secrets()
        finally:
            self.kill_all()
            # pytest shows this output only if the test fails.
            for node in self.processes:
                print_log(f"node {node}", self.root / f"{node}.log")
            shutil.rmtree(self.root)

    def port(self, node):
        """Returns a node's port for gRPC and HTTP. The next port is the internal one, and the one after that is for Kafka."""
        return self.ports[node]

    def server_command(self, node):
        controllers = ",".join(f"{it}@127.0.0.1:{self.port(it) + 1}" for it in NODES)
        command = [BINARY, "server", "--node-id", str(node), "--data-dir", self.root / str(node), "--controllers", controllers]
        for flag, step in [("listen", 0), ("advertise", 0), ("internal-listen", 1), ("internal-advertise", 1)]:
            command += [f"--{flag}", f"127.0.0.1:{self.port(node) + step}"]
        kafka = f"127.0.0.1:{self.port(node) + 2}"
        return [*command, "--kafka-listen", f"{kafka}@{kafka}", "--exit-with-parent", *self.flags]

    def start(self, node):
        with open(self.root / f"{node}.log", "a") as log:
            self.processes[node] = subprocess.Popen(self.server_command(node), stdin=subprocess.PIPE, stdout=log, stderr=log)

    def kill(self, node):
        self.processes[node].kill()
        self.processes[node].wait()
        self.processes[node].stdin.close()

    def kill_all(self):
        for node in self.processes:
            self.kill(node)

    def log(self, node):
        return (self.root / f"{node}.log").read_text()

    def is_ready(self, node):
        return subprocess.run([BINARY, "healthcheck", "--bootstrap", f"127.0.0.1:{self.port(node)}"], capture_output=True).returncode == 0

    def command(self, *arguments, folder=None):
        return [BINARY, *map(str, arguments), "--bootstrap", self.bootstrap, *(["--tls-dir", folder] if folder else [])]

    def attempt(self, *arguments, folder=None, stdin=""):
        """Runs a command with a folder or without one. Returns whether it succeeded, and all its output."""
        done = subprocess.run(self.command(*arguments, folder=folder), input=stdin, capture_output=True, text=True, timeout=120)
        self.outputs.append(done.stdout + done.stderr)
        return done.returncode == 0, done.stdout if done.returncode == 0 else self.outputs[-1]

    def run(self, *arguments, stdin=""):
        """Runs a command as the administrator. It must succeed."""
        is_done, output = self.attempt(*arguments, folder=self.admin, stdin=stdin)
        assert is_done, f"{arguments}: {output}"
        return output

    def refuses(self, words, *arguments, folder=None):
        is_done, output = self.attempt(*arguments, folder=folder)
        assert not is_done and words in output, f"{arguments} should fail with {words!r}: {output}"

    def security(self):
        return json.loads(self.run("security", "--output", "json"))

    def fencings(self):
        return self.run("cluster", "events", "--all", "--output", "json").count('"broker-fenced"')

    def make_certificates(self, *flags):
        self.run("cert", "create", self.certs, "--node", "localhost,127.0.0.1", "--admin", "root", "--client", "program", *flags)
        # A line from the middle of each key.
        self.secrets.update(key.read_text().splitlines()[2] for key in self.certs.glob("*/*.key"))

    def copy_folders(self, nodes=NODES):
        for node in nodes:
            shutil.copytree(self.certs / "localhost", self.root / str(node) / "tls", dirs_exist_ok=True)

    def create_user(self, name):
        """Returns the user's folder."""
        folder = self.root / "users" / name
        self.run("user", "create", name, "--folder", folder)
        self.secrets.update([password_of(folder), base64.b64encode((folder / "login").read_bytes().strip()).decode()])
        return folder

    def allow_all(self, name):
        self.run("acl", "allow", name, "--read", "--write", "--topic", "*", "--group", "*")

    def read_pages(self):
        """Adds the events, and the metrics and console pages of every node, to the outputs."""
        self.run("cluster", "events", "--all")
        scheme, context = "https" if self.admin else "http", tls_context(self.certs / "root")
        # A test may have let a node's certificate expire.
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        for node in (it for it in NODES if self.processes[it].poll() is None):
            for page in ("metrics", "", "topics", "groups", "nodes", f"nodes/{node}?settings=all", "events", "security"):
                with urllib.request.urlopen(f"{scheme}://127.0.0.1:{self.port(node)}/{page}", context=context, timeout=30) as answer:
                    self.outputs.append(answer.read().decode())

    def check_secrets(self):
        # `.ci/run` looks for them in its whole output.
        with open(os.environ.get("SECRETS_FILE", os.devnull), "a") as file:
            print(*self.secrets, sep="\n", file=file)
        settings = subprocess.run([*self.server_command(1), "--print-config"], capture_output=True, text=True, check=True)
        dump = subprocess.run([BINARY, "log", "dump", self.root / "1", "--metadata"], capture_output=True, text=True)
        assert "alter-security" in dump.stdout.replace("AlterSecurity", "alter-security"), dump
        assert not re.search(r'(stored_key|server_key|init-key)":(?!"\(set\)")', dump.stdout), dump.stdout
        text = "".join([*self.outputs, *map(self.log, NODES), settings.stdout, dump.stdout])
        shown = [secret for secret in self.secrets if secret in text]
        assert not shown, f"in the output: {shown}"
        print(f"none of {len(self.secrets)} passwords, tokens and keys is in {len(text)} bytes of output", flush=True)
