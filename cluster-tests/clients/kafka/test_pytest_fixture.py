"""The pytest fixture in proto/examples/testing: how fast it starts, that it works in parallel and next to the user's own
`quorate dev`, and that it leaves nothing behind when pytest is killed."""

import contextlib
import json
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import pytest
from harness import BINARY, ROOT, child_process, free_ports, wait_until
from tiers import TIER, by_tier, record_figure

pytestmark = pytest.mark.nightly

STARTS = by_tier(2, 9, 20)
#: README.md promises a start in about a second. The fixture also waits for three nodes to elect a controller and to
#: create the topics, for which this allows another second.
START_SECONDS = 2
EXAMPLES = ROOT / "proto/examples/testing"
PYTEST = [sys.executable, "-m", "pytest", "--quiet", "--strict-markers"]
WORKERS = 4
TIMEOUT_SECONDS = 120

TIMED_TEST = f"""
import pytest

@pytest.mark.quorate(topics={{"orders": 3, "payments": 1}})
@pytest.mark.parametrize("start", range({STARTS}))
def test_start(quorate, start):
    assert len(quorate.addresses) == 3
"""

TOPICS_TEST = """
import json
import pytest

@pytest.mark.quorate(topics={"orders": 3, "demo": 1})
def test_topics(quorate):
    for topic, count in [("orders", 3), ("demo", 1)]:
        partitions = json.loads(quorate.run("topic", "describe", topic, "--output=json"))["partitions"]
        assert [partition["leader"] is not None for partition in partitions] == [True] * count
"""

HANGING_TEST = """
import pathlib
import time
import pytest

@pytest.mark.parametrize("number", range({count}))
def test_hang(quorate, number):
    quorate.pause(2)
    pathlib.Path(f"paused-{{number}}").touch()
    time.sleep(600)
"""


class Project:
    """A user's test directory with a copy of the fixture, and with a temporary directory of its own."""

    def __init__(self, root):
        self.directory = Path(root)
        self.temporary = self.directory / "tmp"
        self.temporary.mkdir()
        shutil.copy(EXAMPLES / "conftest.py", root)
        self.environment = os.environ | {"TEST_QUORATE_BINARY": BINARY, "TMPDIR": str(self.temporary)}
        self.environment.pop("QUORATE_BOOTSTRAP", None)

    def start(self, command, **options):
        return subprocess.Popen(command, cwd=self.directory, env=self.environment, text=True, **options)

    def run(self, command):
        process = self.start(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        assert process.returncode == 0, output
        return output

    def processes(self):
        """Returns the IDs of the processes that have this project's environment. Zombies have no environment."""
        variable = f"TMPDIR={self.temporary}".encode()
        ids = []
        for path in Path("/proc").glob("[0-9]*/environ"):
            try:
                if variable in path.read_bytes().split(b"\0"):
                    ids.append(int(path.parent.name))
            except OSError:
                pass  # The process has exited, or belongs to another user.
        return ids

    def leftovers(self):
        data = [path for path in self.temporary.glob("quorate-*") if "dev-clusters" not in path.name]
        return self.processes() + data + list(self.temporary.glob("quorate-dev-clusters-*/*"))


@pytest.fixture
def project():
    # A path under pytest's `tmp_path` could be too long for the sockets in the data directories.
    with tempfile.TemporaryDirectory() as root:
        project = Project(root)
        try:
            yield project
        finally:
            for pid in project.processes():
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)


def start_hanging_tests(project, workers):
    """Starts pytest, and returns when each test has paused a node. With 0 workers, pytest runs one test itself."""
    count = max(workers, 1)
    (project.directory / "test_hang.py").write_text(HANGING_TEST.format(count=count))
    process = project.start([*PYTEST, f"--numprocesses={workers}"], start_new_session=True)
    wait_until("the tests to pause their nodes", lambda: len(list(project.directory.glob("paused-*"))) == count, TIMEOUT_SECONDS)
    return process


def kill_and_check_cleanup(project, process, kill):
    kill(process.pid, signal.SIGKILL)
    killed_at = time.monotonic()
    process.wait()

    # The assertion shows what is left.
    with contextlib.suppress(TimeoutError):
        wait_until("the cleanup", lambda: not project.leftovers(), TIMEOUT_SECONDS)
    assert project.leftovers() == []
    record_figure("cleanup", time.monotonic() - killed_at, "s")


def test_a_cluster_starts_in_about_a_second(project):
    (project.directory / "test_start.py").write_text(TIMED_TEST)
    output = project.run([*PYTEST, "--durations=0", "--durations-min=0"])
    starts = [float(seconds) for seconds in re.findall(r"([\d.]+)s setup", output)]
    stops = [float(seconds) for seconds in re.findall(r"([\d.]+)s teardown", output)]
    assert len(starts) == STARTS, output
    assert project.leftovers() == []

    record_figure("median start", statistics.median(starts), "s")
    record_figure("longest start", max(starts), "s")
    record_figure("longest stop", max(stops), "s")
    # The promise applies to a release build on an idle machine.
    if TIER != "quick":
        assert statistics.median(starts) < START_SECONDS, starts


def test_the_example_tests_pass_in_parallel(project):
    shutil.copy(EXAMPLES / "test_failover.py", project.directory)
    (project.directory / "test_topics.py").write_text(TOPICS_TEST)
    output = project.run([*PYTEST, f"--numprocesses={WORKERS}", "--verbosity=1"])

    workers = set(re.findall(r"\[(gw\d+)\].* PASSED", output))
    assert len(workers) == WORKERS, output
    assert project.leftovers() == []


@pytest.mark.parametrize(
    ("workers", "kill"),
    [(0, os.kill), (0, os.killpg), (WORKERS, os.kill)],
    ids=["process", "process-group", "process-with-workers"],
)
def test_nothing_is_left_after_pytest_is_killed(project, workers, kill):
    kill_and_check_cleanup(project, start_hanging_tests(project, workers), kill)


def test_an_action_without_a_selector_never_reaches_the_cluster_of_a_test(project):
    process = start_hanging_tests(project, workers=0)

    port = free_ports(3)
    command = [BINARY, "dev", "--nodes=1", f"--base-port={port}", "--output=json"]
    with child_process(command, env=project.environment, stdout=subprocess.PIPE) as own_cluster:
        next(line for line in own_cluster.stdout if "ready" in json.loads(line))
        assert f"127.0.0.1:{port}" in project.run([BINARY, "dev", "stop"])
        own_cluster.wait(TIMEOUT_SECONDS)

    _, error = project.start([BINARY, "dev", "stop"], stderr=subprocess.PIPE).communicate(timeout=TIMEOUT_SECONDS)
    assert "must be selected" in error
    kill_and_check_cleanup(project, process, os.kill)
