"""Apicurio Registry with its in-memory database, from the archive that `.ci/kafka schemas` downloads."""

import contextlib
import os
import subprocess
import urllib.request
from pathlib import Path

from harness import child_process, free_ports, print_log, wait_until


@contextlib.contextmanager
def running_apicurio(directory):
    """Yields the URL of its Confluent-compatible API."""
    port = free_ports()
    url = f"http://127.0.0.1:{port}/apis/ccompat/v6"
    [jar] = Path(os.environ["APICURIO"]).glob("*-runner.jar")
    options = ["-Xmx512m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    command = ["java", *options, "-Dquarkus.http.host=127.0.0.1", f"-Dquarkus.http.port={port}", "-jar", jar]

    def is_ready():
        assert process.poll() is None, "Apicurio has exited"
        with contextlib.suppress(OSError), urllib.request.urlopen(f"{url}/subjects", timeout=60):
            return True

    log_path = directory / "apicurio.log"
    with open(log_path, "w") as log, child_process(command, cwd=directory, stdout=log, stderr=subprocess.STDOUT) as process:
        try:
            wait_until("Apicurio to start", is_ready, seconds=180, interval=0.2)
            yield url
        finally:
            # pytest shows this output only if the test fails.
            print_log("Apicurio", log_path)
