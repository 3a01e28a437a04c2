"""Runs the binary under test, and collects the keys of what its commands print with `--output json`."""

import contextlib
import http.client
import json
import os
import shlex
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Container, Iterator
from pathlib import Path
from typing import Any

from shapes import shape

BINARY = os.path.abspath(os.environ["BINARY_UNDER_TEST"])
#: The deadline of each command and wait. It suits a debug build on a busy machine.
DEADLINE_SECONDS = 60
#: The names that the binary has shown so far, by the list that they belong to.
observed: defaultdict[str, set[str]] = defaultdict(set)


def wait_until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + DEADLINE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {DEADLINE_SECONDS} s for {description}")
        time.sleep(0.2)


def parse_values(text: str) -> list[Any]:
    """Parses a sequence of JSON values, each of which may have one line or several."""
    values = []
    while text := text.lstrip():
        value, end = json.JSONDecoder().raw_decode(text)
        values.append(value)
        text = text[end:]
    return values


class Cluster:
    """A `quorate dev` on free ports. Its commands run in a temporary directory, which has the nodes' data in `data`."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        #: The address of node 1, which no scenario kills.
        self.address = ""
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "TMPDIR": str(directory),
            "QUORATE_LINK_CREDENTIALS": str(directory / "link-credentials"),
            # Only the scenarios may take a node out of service, even if the machine is busy.
            "QUORATE_BROKER_SESSION_TIMEOUT": "5m",
        }

    @classmethod
    @contextlib.contextmanager
    def start(cls, flags: str) -> Iterator[Cluster]:
        with tempfile.TemporaryDirectory() as directory, open(f"{directory}/dev.log", "w") as log:
            cluster = cls(Path(directory))
            command = [BINARY, *shlex.split(f"dev {flags} --data-dir data --base-port 0 --exit-with-parent -o json")]
            # Leaving the block closes standard input, which stops the cluster.
            with subprocess.Popen(
                command,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                cwd=directory,
                env=cluster.environment,
            ) as process:
                try:
                    cluster._await_ready(process)
                    yield cluster
                except Exception as error:
                    lines = Path(log.name).read_text().splitlines()
                    error.add_note("\n".join([f"The log of `quorate dev {flags}` ends with:", *lines[-20:]]))
                    raise

    def _await_ready(self, process: subprocess.Popen[bytes]) -> None:
        deadline = threading.Timer(DEADLINE_SECONDS, process.terminate)
        deadline.start()
        try:
            for message in map(json.loads, process.stdout or ()):
                observed["json"].update(shape("dev", message))
                if "security" in message:
                    self.environment["QUORATE_TLS_DIR"] = message["security"]["tls_dir"]
                if "ready" in message:
                    self.address = message["ready"][0]
                    self.environment["QUORATE_BOOTSTRAP"] = self.address
                    return
        finally:
            deadline.cancel()
        raise RuntimeError("`quorate dev` has not printed the key `ready`")

    def run(self, arguments: str, stdin: str = "", statuses: Container[int] = (0,)) -> list[Any]:
        """Runs a command with `--output json`, and returns the values that it prints."""
        result = subprocess.run(
            [BINARY, *shlex.split(arguments), "--output", "json"],
            input=stdin,
            capture_output=True,
            text=True,
            cwd=self.directory,
            env=self.environment,
            timeout=2 * DEADLINE_SECONDS,
            check=False,
        )
        if result.returncode not in statuses:
            raise RuntimeError(f"`quorate {arguments}` exited with status {result.returncode}: {result.stderr}")
        return parse_values(result.stdout)

    def observe(self, command: str, arguments: str = "", stdin: str = "", statuses: Container[int] = (0,)) -> Any:
        """Runs a command once, collects its keys, and returns its last value.

        `command` begins each line of the list, so it includes the flags that select a different kind of output."""
        values = self.run(f"{command} {arguments}", stdin, statuses)
        if not values:
            raise RuntimeError(f"`quorate {command} {arguments}` printed nothing")
        observed["json"].update(*(shape(command, value) for value in values))
        return values[-1]

    def observe_when(self, command: str, arguments: str, *paths: str) -> None:
        """Repeats a command until each path has a value other than null, and collects the keys of that output."""

        def has_paths() -> bool:
            values = self.run(f"{command} {arguments}", statuses=(0, 1))
            lines = {line for value in values for line in shape(command, value)}
            typed_paths = {line.rpartition(" ")[0] for line in lines if not line.endswith(" null")}
            if any(f"{command} {path}" not in typed_paths for path in paths):
                return False
            observed["json"].update(lines)
            return True

        wait_until(f"`quorate {command} {arguments}` to print {', '.join(paths)}", has_paths)

    def request(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        """Sends an HTTP request, and returns the status and the body of the response."""
        connection = http.client.HTTPConnection(self.address, timeout=DEADLINE_SECONDS)
        with contextlib.closing(connection):
            content = None if body is None else json.dumps(body)
            connection.request(method, path, content, {"Content-Type": "application/json"})
            response = connection.getresponse()
            return response.status, response.read().decode()
