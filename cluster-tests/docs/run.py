#!/usr/bin/env python3
"""Runs every command and program in the documentation, and checks its links and inline commands.

    run.py                           all pages; `.ci/docs` installs the tools and then runs this
    run.py PAGE.md ...               only these pages
    run.py --containers [PAGE.md]    only the blocks marked `containers`; `.ci/containers` runs this
    run.py --kubernetes [PAGE.md]    only the blocks marked `kubernetes`; `.ci/kubernetes` runs this

Each page runs from top to bottom as one bash session, with `set -euo pipefail` and with aliases enabled. The session
starts in a copy of the repository without its Rust sources, where target/debug/quorate and target/release/quorate are
the binary under test. It has its own network, mount and PID namespaces, which requires root. As a result, the default
ports are free, the host names node1 to node5 resolve to 127.0.0.11 to 127.0.0.15, changes to /etc, /opt, /srv,
/usr/local and /var/lib are discarded, and no process outlives the page.

The tag of a fenced block decides what happens to it:

    sh, python, go    The block is run and must succeed. Its standard input is empty.
    text, toml, yaml, properties, ini, json, mermaid    The block is data.

Any other tag, or none, is an error. Directives are HTML comments before a block, one per line. They can be combined:

    <!-- test: expect "TEXT" -->        The output (standard output and standard error) must contain TEXT.
    <!-- test: fails -->                The block must fail. It runs in a subshell.
    <!-- test: background "TEXT" -->    Start the block, wait until it prints TEXT, and leave it running.
    <!-- test: file NAME -->            Save the block as NAME instead of running it. It may have any tag.
    <!-- test: containers -->           Run the block only with --containers, and skip it otherwise.
    <!-- test: kubernetes -->           Run the block only with --kubernetes, and skip it otherwise.
    <!-- test: release NAME -->         Skip the block. `.ci/packages` runs it by this name. It may have any tag.
    <!-- test: nightly -->              Run the block only in the nightly and long tiers (TEST_TIER), and skip it otherwise.
    <!-- test: long -->                 Run the block only in the long tier, and skip it otherwise.

Setup and checks that readers should not see go into a hidden block, which can also have directives before it:

    <!-- test: run
    start_dev --nodes 1
    eventually quorate group describe readers
    -->

session.sh defines what every hidden block can use, such as start_dev, eventually, prints and $OUTPUT. Setup of more
than a few lines goes into a file in pages/, which the page sources. machines.sh imitates machines under systemd.

A run of all pages also checks that the generated reference is current, as does one that names a page of it.
generate.py explains how to update it.

The PATH has `quorate`, Kafka's tools (`kafka-topics.sh` and others), `kcat`, `curl`, `jq`, `grpcurl`, `protoc`, `go`,
and a `python` with confluent-kafka. `pip` and `go` install the packages that `prepare_docs` in .ci/lib.sh has
downloaded, so add a package there before a page uses it. `cargo` is the script of that name in this directory.

With --containers, the session uses the host's network, and deploy/Dockerfile yields the prebuilt $QUORATE_IMAGE.
With --kubernetes, it uses the network of the cluster that cluster-tests/kubernetes/with-cluster.sh has started.

Environment: BINARY_UNDER_TEST is required. PYTHON, KAFKA_JARS and DOCS_TOOLS default to what .ci/lib.sh installs.
"""

import argparse
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.dont_write_bytecode = True
import markdown  # noqa: E402
import references  # noqa: E402

HERE = Path(__file__).resolve().parent
TARGET = Path(os.environ.get("CARGO_TARGET_DIR", HERE.parent.parent / "target")).resolve()
TOOLS = Path(os.environ.get("DOCS_TOOLS", TARGET / "docs"))
PYTHON = Path(os.environ.get("PYTHON", TARGET / "kafka-python/bin/python"))
KAFKA_JARS = Path(os.environ.get("KAFKA_JARS", TARGET / "kafka-java"))
TIER = os.environ.get("TEST_TIER", "quick")

# The slowest pages come first, so that the others run while they wait.
PAGES = [
    "proto/README.md",
    "deploy/manual/restore.md",
    "deploy/manual/recovery.md",
    "README.md",
    "ARCHITECTURE.md",
    "SECURITY.md",
    "deploy/manual/**/*.md",
    "proto/examples/README.md",
    "proto/examples/python/README.md",
]
# No page compiles anything, and copying these folders for each one would take longer than many pages do.
NOT_COPIED = ("src/", "cluster-tests/fuzz/", "cluster-tests/sim/", "cluster-tests/src/", "cluster-tests/tests/")
PAGES_AT_A_TIME = 3
PAGE_TIMEOUT_SECONDS = {"quick": 600, "nightly": 1200, "long": 4 * 3600}[TIER]
KUBERNETES_TIMEOUT_SECONDS = 1800
SHOWN_LINES = 60

# Kafka's Maven artifacts do not include its scripts. Each script only starts one of these classes.
KAFKA_TOOLS = {
    "connect-distributed.sh": "org.apache.kafka.connect.cli.ConnectDistributed",
    "connect-mirror-maker.sh": "org.apache.kafka.connect.mirror.MirrorMaker",
    "connect-standalone.sh": "org.apache.kafka.connect.cli.ConnectStandalone",
    "kafka-acls.sh": "org.apache.kafka.tools.AclCommand",
    "kafka-broker-api-versions.sh": "org.apache.kafka.tools.BrokerApiVersionsCommand",
    "kafka-cluster.sh": "org.apache.kafka.tools.ClusterTool",
    "kafka-configs.sh": "kafka.admin.ConfigCommand",
    "kafka-console-consumer.sh": "org.apache.kafka.tools.consumer.ConsoleConsumer",
    "kafka-console-producer.sh": "org.apache.kafka.tools.ConsoleProducer",
    "kafka-console-share-consumer.sh": "org.apache.kafka.tools.consumer.ConsoleShareConsumer",
    "kafka-consumer-groups.sh": "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
    "kafka-consumer-perf-test.sh": "org.apache.kafka.tools.ConsumerPerformance",
    "kafka-delete-records.sh": "org.apache.kafka.tools.DeleteRecordsCommand",
    "kafka-get-offsets.sh": "org.apache.kafka.tools.GetOffsetShell",
    "kafka-leader-election.sh": "org.apache.kafka.tools.LeaderElectionCommand",
    "kafka-log-dirs.sh": "org.apache.kafka.tools.LogDirsCommand",
    "kafka-producer-perf-test.sh": "org.apache.kafka.tools.ProducerPerformance",
    "kafka-reassign-partitions.sh": "org.apache.kafka.tools.reassign.ReassignPartitionsCommand",
    "kafka-server-start.sh": "kafka.Kafka",
    "kafka-storage.sh": "kafka.tools.StorageTool",
    "kafka-topics.sh": "org.apache.kafka.tools.TopicCommand",
    "kafka-transactions.sh": "org.apache.kafka.tools.TransactionsCommand",
}


def output_of(*command, cwd=None):
    return subprocess.run(command, cwd=cwd, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def repository_of(path):
    return Path(output_of("git", "rev-parse", "--show-toplevel", cwd=path.parent))


def files_of(root):
    """Returns the files of a repository, including those that are not committed yet."""
    names = output_of("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=root).split("\0")
    return [root / name for name in names if (root / name).is_file()]


def write_program(path, command):
    path.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
    path.chmod(0o755)


def fill_scratch_directory(scratch, root, binary, containers):
    for name in ("bin", "blocks", "home", "tmp"):
        (scratch / name).mkdir()

    checkout = scratch / "quorate"
    for file in files_of(root):
        if str(file.relative_to(root)).startswith(NOT_COPIED):
            continue
        copy = checkout / file.relative_to(root)
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(file, copy)
    for profile in ("debug", "release", "dist"):
        (checkout / "target" / profile).mkdir(parents=True)
        (checkout / "target" / profile / "quorate").symlink_to(binary)
    if containers:
        (checkout / "deploy/Dockerfile").write_text(f"FROM {os.environ['QUORATE_IMAGE']} AS runtime\n")

    (scratch / "bin/quorate").symlink_to(binary)
    (scratch / "bin/cargo").symlink_to(HERE / "cargo")
    write_program(scratch / "bin/sudo", "env")
    for name, main_class in KAFKA_TOOLS.items():
        java = f"java -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -cp '{KAFKA_JARS}/*'"
        write_program(scratch / "bin" / name, f"{java} {main_class}")


def environment(scratch, binary, containers):
    variables = {name: value for name, value in os.environ.items() if not name.startswith(("QUORATE_", "XDG_"))}
    path = [scratch / "bin", PYTHON.parent, TOOLS / "bin", os.environ["PATH"], "/usr/local/go/bin"]
    variables |= {
        "BINARY_UNDER_TEST": binary,
        "SCRATCH": scratch,
        "HOME": scratch / "home",
        "TMPDIR": scratch / "tmp",
        "PATH": ":".join(map(str, path)),
        "NO_PROXY": "*",
        "no_proxy": "*",
        "PYTHON": str(PYTHON),
        "KAFKA_JARS": str(KAFKA_JARS),
        "PYTHONUNBUFFERED": "1",
        "PIP_NO_INDEX": "1",
        "PIP_FIND_LINKS": TOOLS / "wheels",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
        "GOPATH": scratch / "home/go",
        "GOCACHE": os.environ.get("GOCACHE", Path.home() / ".cache/go-build"),
        "GOMODCACHE": TOOLS / "go-modules",
        "GOPROXY": f"file://{TOOLS}/go-modules/cache/download",
        "GOSUMDB": "off",
    }
    if containers:
        # The session must not touch the image or the volumes of a developer's own cluster.
        variables["QUORATE_IMAGE"] = os.environ["QUORATE_IMAGE"] + "-docs"
        variables["COMPOSE_PROJECT_NAME"] = f"quorate-docs-{os.getpid()}"
    return {name: str(value) for name, value in variables.items()}


def commands_for(block, scratch):
    """Saves a block in the scratch directory, and returns the lines of the session that run and check it."""
    source = scratch / "blocks" / f"line{block.line}.{'py' if block.tag == 'python' else block.tag}"
    source.write_text(block.text)
    lines = [f"begin_block {block.line}"]
    if block.file:
        return lines + [f"save_block {source} {shlex.quote(block.file)}"]

    command = {"sh": "source", "python": "python", "go": "go run"}[block.tag] + f" {source}"
    if block.background is not None:
        lines.append(f"run_in_background {command}")
        lines += [f"wait_for_output {shlex.quote(text)}" for text in [block.background, *block.expected]]
        return lines

    # Not in a function, where `declare` in the block would create local variables.
    lines.append(f'{"must_fail " if block.fails else ""}{command} >>"$BLOCK_OUTPUT" 2>&1')
    return lines + [f"expect_output {shlex.quote(text)}" for text in block.expected]


def reason_to_skip(block):
    if block.containers:
        return "needs containers (.ci/containers)"
    if block.kubernetes:
        return "needs Kubernetes (.ci/kubernetes)"
    if block.release:
        return "needs the files of a release (.ci/packages)"
    if block.nightly and TIER == "quick":
        return "is slow (.ci/nightly docs)"
    if block.long and TIER != "long":
        return "takes long (.ci/long docs)"
    return None


def indented(text):
    lines = text.splitlines()
    if len(lines) > SHOWN_LINES:
        lines = [f"[{len(lines) - SHOWN_LINES} earlier lines omitted]", *lines[-SHOWN_LINES:]]
    return "\n".join(f"    {line}" for line in lines)


def run_session(page, blocks, binary, platform):
    """Runs the blocks of a page. Returns a description of the failure, or None if all of them succeed."""
    containers = platform == "containers"
    timeout = KUBERNETES_TIMEOUT_SECONDS if platform == "kubernetes" else PAGE_TIMEOUT_SECONDS
    with tempfile.TemporaryDirectory(prefix="docs-") as directory:
        scratch = Path(directory)
        fill_scratch_directory(scratch, repository_of(page), binary, containers)
        lines = [f"source {shlex.quote(str(HERE / 'session.sh'))}"]
        lines += {None: ["isolate"], "containers": ["use_containers"], "kubernetes": []}[platform]
        for block in blocks:
            lines += commands_for(block, scratch)
        lines.append('touch "$SCRATCH/finished"')
        (scratch / "page.sh").write_text("\n".join(lines) + "\n")

        namespaces = ["--pid", "--mount-proc"] if platform else ["--pid", "--mount-proc", "--net"]
        command = ["unshare", *namespaces, "--kill-child", "bash", scratch / "page.sh"]
        with open(scratch / "session.out", "w") as log:
            try:
                session = subprocess.run(
                    command,
                    cwd=scratch / "quorate",
                    env=environment(scratch, binary, containers),
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    timeout=timeout,
                )
                problem = f"the session exited with status {session.returncode}"
            except subprocess.TimeoutExpired:
                problem = f"the page did not finish within {timeout} s"
        if (scratch / "finished").exists():
            return None

        session_output = indented((scratch / "session.out").read_text(errors="replace"))
        started = [block for block in blocks if (scratch / f"blocks/{block.line}.out").exists()]
        if not started:
            return f"{os.path.relpath(page)}: {problem}\n{session_output}"
        block = started[-1]
        output = indented((scratch / f"blocks/{block.line}.out").read_text(errors="replace"))
        place = f"{os.path.relpath(page)}:{block.line}"
        return f"{place}: {problem}\n{indented(block.text)}\n  output:\n{output}\n{session_output}".rstrip()


def run_page(page, binary, platform):
    """Runs a page, prints the result, and returns whether the page passed.

    `platform` is "containers", "kubernetes" or None.
    """
    name = os.path.relpath(page)
    try:
        blocks = markdown.blocks_to_run(page.read_text())
    except markdown.PageError as error:
        print(f"FAILED {name}:{error.line}: {error}", flush=True)
        return False

    report = []
    if platform:
        blocks = [block for block in blocks if getattr(block, platform)]
    else:
        report += [f"skipped {name}:{block.line}: {reason}" for block in blocks if (reason := reason_to_skip(block))]
        blocks = [block for block in blocks if not reason_to_skip(block)]

    started = time.monotonic()
    failure = run_session(page, blocks, binary, platform) if blocks else None
    seconds = time.monotonic() - started
    if failure:
        report.append(f"FAILED after {seconds:.1f} s: {failure}")
    else:
        report.append(f"ok {name}: {len(blocks)} blocks in {seconds:.1f} s")
    print("\n".join(report), flush=True)
    return failure is None


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pages", nargs="*", type=Path, metavar="PAGE.md")
    for name in ("containers", "kubernetes"):
        description = f"run only the blocks marked `{name}`"
        parser.add_argument(f"--{name}", dest="platform", action="store_const", const=name, help=description)
    arguments = parser.parse_args()
    platform = arguments.platform
    for variable in ["BINARY_UNDER_TEST", "QUORATE_IMAGE"] if platform == "containers" else ["BINARY_UNDER_TEST"]:
        if variable not in os.environ:
            parser.error(f"{variable} is not set")
    binary = Path(os.environ["BINARY_UNDER_TEST"]).resolve(strict=True)
    # A background job inherits an ignored SIGINT, and would pass that on to the programs that pages stop with Ctrl-C.
    signal.signal(signal.SIGINT, signal.default_int_handler)

    if arguments.pages:
        pages = [page.resolve(strict=True) for page in arguments.pages]
        documents = pages
    else:
        root = HERE.parent.parent
        pages = list(dict.fromkeys(page for pattern in PAGES for page in sorted(root.glob(pattern))))
        documents = [file for file in files_of(root) if file.suffix == ".md"]

    results = []
    if not platform:
        problems = references.check(documents, binary)
        for problem in problems:
            print(f"FAILED {problem}", flush=True)
        if not problems:
            print(f"ok links and inline commands in {len(documents)} files", flush=True)
        results.append(not problems)
        if any("<!-- generated: " in page.read_text() for page in pages):
            results.append(subprocess.run([sys.executable, HERE / "generate.py", "--check"]).returncode == 0)

    # Containers publish their ports on the host, so their pages cannot run at the same time.
    with ThreadPoolExecutor(1 if platform else PAGES_AT_A_TIME) as pool:
        results += pool.map(lambda page: run_page(page, binary, platform), pages)
    print(f"docs: {results.count(True)} passed, {results.count(False)} failed")
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
