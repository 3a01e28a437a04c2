"""The server and the tools call the files of 1.0.0-rc.1 old, never damaged or empty, and leave them unchanged."""

import hashlib
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from harness import BINARY, COMMAND_SECONDS, Cluster, free_ports, wait_until

OLD_BINARY = os.environ["OLD_BINARY"]
REFUSAL = "from 1.0.0-rc.1 or an earlier build"
MISLEADING_WORDS = ["corrupt", "damaged", "CRC", "has no metadata"]


@pytest.fixture(scope="module")
def stopped_cluster(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The directories of three stopped nodes of rc.1, with their object store and the file `metadata.backup`."""
    directory = tmp_path_factory.mktemp("rc1") / "cluster"
    # Frequent snapshots of the metadata make sure that the nodes have one.
    environment = {"QUORATE_SNAPSHOT_EVERY_ENTRIES": "10"}
    with Cluster(flags=[f"--data-dir={directory}"], environment=environment, binary=OLD_BINARY) as old:
        old.run("cluster", "set", "store-interval=1s")
        old.run("topic", "create", "history", "--partitions=1", "--config=remote.storage.enable=true")
        old.run("produce", "history", stdin="".join(f"{number}\n" for number in range(1000)))
        wait_until("an object with records", lambda: objects_in(directory))
        wait_until("a backup in the store", lambda: list(directory.glob("store/*/images/*")))
        old.run("cluster", "backup", directory / "metadata.backup")

    # `quorate dev` leaves its socket behind, which cannot be copied.
    (directory / "dev.sock").unlink()
    return directory


@pytest.fixture
def files(stopped_cluster: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the stopped cluster for one test. Its path has none of the words that a test looks for."""
    return shutil.copytree(stopped_cluster, tmp_path_factory.mktemp("rc1") / "cluster")


def objects_in(directory: Path) -> list[Path]:
    return sorted(path for path in directory.glob("store/*/history.*/0/*") if "#" not in path.name)


def cluster_id_of(directory: Path) -> str:
    (folder,) = directory.glob("store/*/images")
    return folder.parent.name


def hashes_of(directory: Path) -> dict[str, str | None]:
    """Returns the hash of each file below a directory, and `None` for each subdirectory."""
    return {
        str(path.relative_to(directory)): hashlib.sha256(path.read_bytes()).hexdigest() if path.is_file() else None
        for path in directory.rglob("*")
    }


def node_flags(files: Path, data_directory: str) -> list[str]:
    """The settings of node 1 of three, with the old cluster's store."""
    port = free_ports(5)
    controllers = ",".join(f"{node}@127.0.0.1:{port + 1 + node}" for node in [1, 2, 3])
    return [
        "--node-id=1",
        f"--data-dir={files / data_directory}",
        f"--store={files / 'store'}",
        f"--listen=127.0.0.1:{port}",
        f"--kafka-listen=127.0.0.1:{port + 1}",
        f"--internal-listen=127.0.0.1:{port + 2}",
        f"--controllers={controllers}",
    ]


def refusal_of(files: Path, *arguments: str | Path) -> str:
    """Runs a command of the build under test, checks that it refuses the old files, and returns its output."""
    hashes = hashes_of(files)
    result = subprocess.run(
        [BINARY, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=COMMAND_SECONDS,
        check=False,
    )
    print(f"status {result.returncode}: {result.stdout}")

    assert hashes_of(files) == hashes
    assert result.returncode > 0
    # A message may be wrapped.
    output = " ".join(result.stdout.split())
    assert REFUSAL in output
    assert [word for word in MISLEADING_WORDS if word.lower() in output.lower()] == []
    return output


def test_the_server_refuses_a_data_directory_and_names_the_way_forward(files: Path) -> None:
    assert "Upgrading from 1.0.0-rc.1" in refusal_of(files, "server", *node_flags(files, "node-1"))


def test_log_verify_refuses_a_data_directory(files: Path) -> None:
    refusal_of(files, "log", "verify", files / "node-1")


def test_log_dump_refuses_a_data_directory(files: Path) -> None:
    refusal_of(files, "log", "dump", files / "node-1", "--partition", "history-0")


def test_log_dump_refuses_an_object(files: Path) -> None:
    refusal_of(files, "log", "dump", objects_in(files)[0])


def test_recover_refuses_a_backup(files: Path) -> None:
    backup = files / "metadata.backup"
    refusal_of(files, "recover", *node_flags(files, "new-node"), "--image", backup)


def test_recover_refuses_to_list_a_store(files: Path) -> None:
    refusal_of(files, "recover", *node_flags(files, "new-node"), "--from-store")


def test_recover_refuses_to_restore_from_a_store(files: Path) -> None:
    options = ["--new-quorum", "--from-store", cluster_id_of(files), "--nodes=1,2,3"]
    refusal_of(files, "recover", *node_flags(files, "new-node"), *options)
