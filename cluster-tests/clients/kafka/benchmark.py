"""Compares three nodes of Quorate with three nodes of Apache Kafka. Run it with `.ci/bench --kafka`, which passes its
options as one JSON argument. deploy/performance.md explains the method; keep the two in step.

Where the systems cannot be treated alike, the difference must favor Kafka. In particular, Quorate runs only during its
own turns, whereas Kafka stays up and idle during Quorate's turns so that its JVMs remain warm."""

import contextlib
import dataclasses
import glob
import json
import os
import pathlib
import signal
import socket
import statistics
import sys
import tempfile
import time
import traceback
import uuid
from collections.abc import Callable

import benchmark_loads as loads
import confluent_kafka
from benchmark_loads import TIMEOUT, client_settings, wait_until
from cluster import BINARY, JARS, Cluster, Kafka, run
from confluent_kafka.admin import AdminClient, NewTopic

NODES = 3
# Clients run for this many seconds before each measurement starts.
RAMP_UP = 0.5
# What kafka-server-start.sh passes to the JVM by default. As there, KAFKA_HEAP_OPTS overrides the heap size.
KAFKA_JVM_OPTIONS = [
    *os.environ.get("KAFKA_HEAP_OPTS", "-Xmx1G -Xms1G").split(),
    "-server",
    "-XX:+UseG1GC",
    "-XX:MaxGCPauseMillis=20",
    "-XX:InitiatingHeapOccupancyPercent=35",
    "-XX:+ExplicitGCInvokesConcurrent",
    "-XX:MaxInlineLevel=15",
    "-Djava.awt.headless=true",
]
# By default, Kafka removes the files of a deleted topic a minute later, which would disturb another measurement.
KAFKA_SETTINGS = {"log.segment.delete.delay.ms": 200}


@dataclasses.dataclass
class Column:
    title: str
    is_kafka: bool
    topic_settings: dict


COLUMNS = [
    Column("Quorate (fsync, default)", False, {}),
    Column("Quorate (page-cache)", False, {"durability": "page-cache"}),
    Column("Apache Kafka (default)", True, {}),
]
FLUSH_COLUMN = Column("Apache Kafka (flush.messages=1)", True, {"flush.messages": "1"})


@dataclasses.dataclass
class Load:
    run: Callable
    partitions: int
    figures: list


THROUGHPUT_FIGURES = ["mb_per_second", "cpu_seconds_per_gb"]
LATENCY_FIGURES = ["p50_ms", "p99_ms", "core_percent"]
LOADS = {
    "java-1": Load(loads.throughput, 1, THROUGHPUT_FIGURES),
    "java-24": Load(loads.throughput, 24, THROUGHPUT_FIGURES),
    "keyed-24": Load(loads.keyed_records, 24, ["records_per_second", *LATENCY_FIGURES]),
    "keyed-300": Load(loads.keyed_records, 300, ["records_per_second", *LATENCY_FIGURES]),
    "transactions": Load(loads.transactions, 6, ["transactions_per_second", "cpu_ms_per_transaction"]),
    "readers": Load(loads.waiting_consumers, 600, LATENCY_FIGURES),
}
# The rows of the table, by the name under which their samples are stored.
ROWS = {name: load.figures for name, load in LOADS.items()} | {
    "failover": ["gap_ms"],
    "startup": ["ready_seconds", "resident_at_rest_mib"],
    "all loads": ["peak_resident_mib"],
}
FIGURE_TITLES = {
    "mb_per_second": "throughput, MB/s ↑",
    "cpu_seconds_per_gb": "CPU time, s per GB",
    "records_per_second": "acknowledged records/s ↑",
    "p50_ms": "median latency, ms",
    "p99_ms": "p99 latency, ms",
    "core_percent": "CPU, % of one core",
    "transactions_per_second": "transactions/s ↑",
    "cpu_ms_per_transaction": "CPU time, ms per transaction",
    "gap_ms": "longest gap in writes, ms",
    "ready_seconds": "time to the first write, s",
    "resident_at_rest_mib": "resident memory at rest, MiB",
    "peak_resident_mib": "peak resident memory, MiB",
}


def read_stat(path):
    """The name and the CPU seconds of a process or thread, from its `stat` file (see proc(5))."""
    head, tail = pathlib.Path(path).read_text().rsplit(")", 1)
    user, system = tail.split()[11:13]
    return head.split("(", 1)[1], (int(user) + int(system)) / os.sysconf("SC_CLK_TCK")


def cpu_seconds(pids):
    return sum(read_stat(f"/proc/{pid}/stat")[1] for pid in pids)


def compiler_threads(pids):
    """The `stat` files of the JIT compiler threads in these processes. Only a JVM has any."""
    paths = []
    for pid in pids:
        for path in glob.glob(f"/proc/{pid}/task/*/stat"):
            with contextlib.suppress(OSError):  # The thread has exited.
                if "CompilerThre" in read_stat(path)[0]:
                    paths.append(path)
    return paths


def cpu_seconds_by_thread(paths):
    seconds = {}
    for path in paths:
        with contextlib.suppress(OSError):  # The thread has exited.
            seconds[path] = read_stat(path)[1]
    return seconds


def resident_mib(pids):
    pages = sum(int(pathlib.Path(f"/proc/{pid}/statm").read_text().split()[1]) for pid in pids)
    return pages * os.sysconf("SC_PAGE_SIZE") / 2**20


def settle(pids, limit):
    """Waits for at most `limit` seconds until these processes use less than a fifth of a core, then syncs the disk."""
    interval = 0.2
    deadline = time.monotonic() + limit
    while time.monotonic() < deadline:
        before = cpu_seconds(pids)
        time.sleep(interval)
        if cpu_seconds(pids) - before < 0.2 * interval:
            break
    os.sync()


def accepts_connections(address):
    host, port = address.split(":")
    with socket.socket() as connection:
        return connection.connect_ex((host, int(port))) == 0


class System:
    """A running cluster of either product, once all of its nodes are available to clients."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.is_kafka = isinstance(cluster, Kafka)
        self.bootstrap = cluster.at if self.is_kafka else cluster.kafka
        self.wait_for_nodes()

    def wait_for_nodes(self):
        # The client is created only when the ports are open, so that its reconnect backoff adds nothing to the startup time.
        wait_until(lambda: all(map(accepts_connections, self.bootstrap.split(","))), "the nodes to listen")
        self.admin = AdminClient(client_settings(self.bootstrap))
        wait_until(lambda: len(self.admin.list_topics(timeout=TIMEOUT).brokers) == NODES, "the nodes to join")

    def kill(self, node):
        if self.is_kafka:
            self.cluster.kill(node)
        else:
            self.cluster.control("kill", node)

    def warnings(self):
        """The warnings that Quorate's nodes have logged so far. Kafka runs without logging."""
        if self.is_kafka:
            return []
        return [line for line in pathlib.Path(self.cluster.stderr.name).read_text().splitlines() if " WARN " in line]

    def partitions(self, topic):
        # Requesting all topics cannot create one by accident.
        metadata = self.admin.list_topics(timeout=TIMEOUT).topics.get(topic)
        return list(metadata.partitions.values()) if metadata else []

    def is_in_sync(self, topic):
        partitions = self.partitions(topic)
        return bool(partitions) and all(len(partition.isrs) == NODES for partition in partitions)

    def create_topic(self, partitions, settings):
        """Creates a topic and writes a record to each partition, so that every replica is ready. Returns its name."""
        topic = f"bench-{uuid.uuid4().hex[:8]}"
        request = NewTopic(topic, partitions, NODES, config={"min.insync.replicas": "2"} | settings)
        self.admin.create_topics([request], operation_timeout=TIMEOUT, request_timeout=TIMEOUT)[topic].result()
        wait_until(lambda: self.is_in_sync(topic), f"the replicas of {topic}")

        # Short retries notice promptly when a leader becomes ready. Idempotence keeps them from writing a record twice.
        retries = {"enable.idempotence": True, "retry.backoff.ms": 20, "retry.backoff.max.ms": 100}
        producer = confluent_kafka.Producer(client_settings(self.bootstrap) | retries)
        wait_until(lambda: producer.list_topics(topic, TIMEOUT).topics[topic].partitions, f"the metadata of {topic}")
        for partition in range(partitions):
            producer.produce(topic, b"x", partition=partition, on_delivery=loads.raise_if_failed)
        loads.flush(producer)
        return topic

    def delete_topic(self, topic):
        self.admin.delete_topics([topic], operation_timeout=TIMEOUT, request_timeout=TIMEOUT)[topic].result()


@dataclasses.dataclass
class Window:
    """The measured part of a load. CPU times are sums over the nodes."""

    start: float
    seconds: float
    count: int
    # Excludes JIT compilation, which a broker that has run for hours would no longer need.
    cpu_seconds: float
    compiler_cpu_seconds: float
    idle_system_cpu_seconds: float
    resident_mib: float

    def contains(self, moment):
        return self.start <= moment < self.start + self.seconds


@dataclasses.dataclass
class Trial:
    """One run of a load on one system."""

    bootstrap: str
    topic: str
    partitions: int
    seconds: float
    java_producer: loads.JavaProducer
    pids: list
    idle_pids: list
    window: Window = None

    def measure(self, count=lambda: 0):
        """Observes the nodes while the load runs. `count` returns the number of operations completed so far."""
        compilers = compiler_threads(self.pids)
        time.sleep(RAMP_UP)

        compilers_before = cpu_seconds_by_thread(compilers)
        idle_before = cpu_seconds(self.idle_pids)
        cpu_before = cpu_seconds(self.pids)
        count_before = count()
        start = time.monotonic()

        resident = 0
        while (remaining := start + self.seconds - time.monotonic()) > 0:
            time.sleep(min(remaining, 0.5))
            resident = max(resident, resident_mib(self.pids))

        completed = count() - count_before
        seconds = time.monotonic() - start
        cpu = cpu_seconds(self.pids) - cpu_before
        idle = cpu_seconds(self.idle_pids) - idle_before
        compiling = sum(after - compilers_before[path] for path, after in cpu_seconds_by_thread(compilers).items())
        self.window = Window(start, seconds, completed, cpu - compiling, compiling, idle, resident)
        return self.window


class Benchmark:
    def __init__(self, options):
        self.options = options
        self.columns = COLUMNS + ([FLUSH_COLUMN] if options["flush"] else [])
        self.loads = [name for name in LOADS if name in options["loads"]]
        self.environment = describe_environment()
        self.started_at = time.monotonic()
        self.samples = []
        self.problems = []
        self.kafka = None
        self.java_producer = None
        self.interrupted = False

    def interrupt(self, *_):
        """Handles a signal by exiting through an exception, which stops the nodes and removes their data."""
        self.interrupted = True
        sys.exit("the benchmark was interrupted, so its results are incomplete")

    def run(self):
        rounds = range(1, self.options["rounds"] + 1)
        if "startup" in self.options["loads"]:
            for number in rounds:
                self.measure_startup(number, is_kafka=False)
                # The last round uses the start of the long-lived Kafka cluster below.
                if number != rounds[-1]:
                    self.measure_startup(number, is_kafka=True)

        with loads.JavaProducer() as self.java_producer, started(is_kafka=True) as (self.kafka, started_at):
            if "startup" in self.options["loads"]:
                self.record_startup(rounds[-1], self.kafka, started_at)
            self.warm_up()
            for number in rounds if self.loads else []:
                self.take_turns(number, self.measure_loads)
            # Failovers come last, because a restarted JVM is no longer warm.
            for number in rounds if "failover" in self.options["loads"] else []:
                self.take_turns(number, self.measure_failover)

    def take_turns(self, number, measure):
        first = (number - 1) % len(self.columns)
        for column in self.columns[first:] + self.columns[:first]:
            if column.is_kafka:
                measure(number, column, self.kafka)
            else:
                with started(is_kafka=False) as (system, _):
                    measure(number, column, system)

    def measure_startup(self, number, is_kafka):
        with started(is_kafka) as (system, started_at):
            self.record_startup(number, system, started_at)

    def record_startup(self, number, system, started_at):
        topic = system.create_topic(1, {})
        figures = {"ready_seconds": time.monotonic() - started_at}
        time.sleep(2)
        figures["resident_at_rest_mib"] = resident_mib(system.cluster.pids())
        system.delete_topic(topic)

        # Topic settings do not affect these figures, so the columns of a system share them.
        for column in self.columns:
            if column.is_kafka == system.is_kafka:
                self.record(number, column, "startup", figures)

    def warm_up(self):
        """Runs each selected load on Kafka for an equal share of the warm-up, and discards the results."""
        if not self.options["warm_up"]:
            return
        for name in self.loads:
            self.report_progress(f"warming up Apache Kafka: {name}")
            with self.tolerating_failure(f"the warm-up with {name}"):
                self.run_load(name, self.kafka, {}, self.options["warm_up"] / len(self.loads), settle_limit=0)

    def measure_loads(self, number, column, system):
        resident = []
        for name in self.loads:
            with self.tolerating_failure(f"{name} on {column.title} in round {number}"):
                figures = self.run_load(name, system, column.topic_settings, self.options["seconds"], self.options["settle"])
                self.record(number, column, name, figures)
                resident.append(figures["resident_mib"])
        if resident:
            self.record(number, column, "all loads", {"peak_resident_mib": max(resident)})

    def run_load(self, name, system, topic_settings, seconds, settle_limit):
        load = LOADS[name]
        pids = system.cluster.pids()
        idle_pids = [] if system.is_kafka else self.kafka.cluster.pids()
        topic = system.create_topic(load.partitions, topic_settings)
        trial = Trial(system.bootstrap, topic, load.partitions, seconds, self.java_producer, pids, idle_pids)
        try:
            settle(pids + idle_pids, settle_limit)
            earlier_warnings = len(system.warnings())
            figures = load.run(trial)

            # A system that drops a replica from the ISR does less work. Its figures are kept, but must not pass unnoticed.
            if warnings := system.warnings()[earlier_warnings:]:
                self.problems.append(f"during {name}, Quorate logged {len(warnings)} warnings, starting with: {warnings[0]}")
            if not system.is_in_sync(topic):
                self.problems.append(f"after {name}, {'Kafka' if system.is_kafka else 'Quorate'} had an incomplete ISR")
        finally:
            # Ctrl-C also stops the nodes, so the request would only time out.
            if not self.interrupted:
                system.delete_topic(topic)

        window = trial.window
        return figures | {
            "core_percent": 100 * window.cpu_seconds / window.seconds,
            "compiler_core_percent": 100 * window.compiler_cpu_seconds / window.seconds,
            "idle_system_core_percent": 100 * window.idle_system_cpu_seconds / window.seconds,
            "resident_mib": window.resident_mib,
        }

    def measure_failover(self, number, column, system):
        with self.tolerating_failure(f"failover on {column.title} in round {number}"):
            if system.is_kafka:
                for node in system.cluster.files.keys() - system.cluster.processes.keys():
                    system.cluster.start(node)
                    system.wait_for_nodes()
            topic = system.create_topic(NODES, column.topic_settings)
            settle({*system.cluster.pids(), *self.kafka.cluster.pids()}, self.options["settle"])

            # Losing the active controller too takes longer. Leaving that to chance would mix two different cases.
            controller = system.cluster.controller()
            partition = next(partition for partition in system.partitions(topic) if partition.leader != controller)
            figures = loads.failover(system.bootstrap, topic, partition.id, lambda: system.kill(partition.leader))
            self.record(number, column, "failover", figures)

    @contextlib.contextmanager
    def tolerating_failure(self, description):
        """Keeps one failed measurement from discarding all others. The report lists the failure."""
        try:
            yield
        except Exception as error:
            if self.interrupted:
                raise
            traceback.print_exc()
            self.problems.append(f"{description} failed: {error}")

    def record(self, number, column, load, figures):
        self.samples.append({"round": number, "column": column.title, "load": load, "figures": figures})
        summary = ", ".join(f"{name} {format_number(figures[name])}" for name in ROWS[load])
        self.report_progress(f"round {number}, {column.title}, {load}: {summary}")
        self.save()

    def report_progress(self, text):
        print(f"[{time.monotonic() - self.started_at:4.0f} s] {text}", file=sys.stderr, flush=True)

    def save(self):
        if self.options["json"]:
            results = {"environment": self.environment, "options": self.options, "samples": self.samples}
            pathlib.Path(self.options["json"]).write_text(json.dumps(results | {"problems": self.problems}, indent=2) + "\n")

    def values(self, figure, titles, load=None):
        samples = (sample for sample in self.samples if sample["column"] in titles and load in (None, sample["load"]))
        return [sample["figures"][figure] for sample in samples if figure in sample["figures"]]

    def format_cell(self, values):
        if not values:
            return "no result"
        if len(values) < self.options["rounds"]:
            return f"{format_summary(values)} in {len(values)} of {self.options['rounds']} rounds"
        return format_summary(values)

    def print_report(self):
        print_row("Load", "Figure", *(column.title for column in self.columns))
        print_row("---", "---", *["---:"] * len(self.columns))
        for load, figures in ROWS.items():
            for figure in figures:
                cells = [self.values(figure, [column.title], load) for column in self.columns]
                if any(cells):
                    print_row(load, FIGURE_TITLES[figure], *map(self.format_cell, cells))

        print("\nEach cell shows the median and the range. Lower is better, except in rows marked ↑.")
        print("CPU and memory are sums over the three nodes.")
        print("Rounds: {rounds}. Each load was measured for {seconds:g} s. Kafka's warm-up: {warm_up:g} s.".format(**self.options))
        print("{quorate}, Apache Kafka {kafka}, {java}, librdkafka {librdkafka}.".format(**self.environment))
        print("{cores} cores ({processor}), {memory_gib} GiB of memory, {file_system} file system.".format(**self.environment))

        quorate = [column.title for column in self.columns if not column.is_kafka]
        kafka = [column.title for column in self.columns if column.is_kafka]
        if idle := self.values("idle_system_core_percent", quorate):
            print(f"While Quorate was measured, the idle Kafka cluster used {format_summary(idle)} % of one core.")
        if compiling := self.values("compiler_core_percent", kafka):
            print(f"Kafka's CPU figures exclude JIT compilation, which used {format_summary(compiling)} % of one core.")
        for problem in self.problems:
            print(f"\nWarning: {problem}")


@contextlib.contextmanager
def started(is_kafka):
    """Starts a new cluster. Yields its `System` and the time at which its processes were launched."""
    with tempfile.TemporaryDirectory() as directory, open(f"{directory}/stderr", "w") as stderr:
        cluster = Kafka(directory, NODES, KAFKA_SETTINGS, KAFKA_JVM_OPTIONS) if is_kafka else Cluster(NODES, stderr)
        os.sync()
        started_at = time.monotonic()
        with cluster:
            yield System(cluster), started_at


def describe_environment():
    processor = (line for line in pathlib.Path("/proc/cpuinfo").read_text().splitlines() if line.startswith("model name"))
    kafka_jar = pathlib.Path(glob.glob(f"{JARS}/kafka_2.13-*.jar")[0])
    return {
        "quorate": "Quorate " + run([BINARY, "--version"]).split(maxsplit=1)[1].strip(),
        "kafka": kafka_jar.stem.split("-", 1)[1],
        "kafka_jvm_options": KAFKA_JVM_OPTIONS,
        "java": run(["java", "--version"]).splitlines()[0],
        "librdkafka": confluent_kafka.libversion()[0],
        "cores": len(os.sched_getaffinity(0)),
        "processor": next(processor, os.uname().machine).split(": ")[-1],
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30),
        "file_system": run(["df", "--output=fstype", tempfile.gettempdir()]).split()[-1],
        "load_average_at_start": os.getloadavg()[0],
    }


def format_number(value):
    return f"{value:,.0f}" if value >= 10 else f"{value:.1f}" if value >= 1 else f"{value:.2f}"


def format_summary(values):
    return f"{format_number(statistics.median(values))} ({format_number(min(values))}–{format_number(max(values))})"


def print_row(*cells):
    print(f"| {' | '.join(cells)} |")


def main():
    benchmark = Benchmark(json.loads(sys.argv[1]))
    signal.signal(signal.SIGINT, benchmark.interrupt)
    signal.signal(signal.SIGTERM, benchmark.interrupt)
    if benchmark.environment["file_system"] == "tmpfs":
        sys.exit(f"{tempfile.gettempdir()} is in memory, where fsync costs nothing. Set TMPDIR to a directory on a disk.")

    try:
        benchmark.run()
    finally:
        benchmark.save()
        benchmark.print_report()
    sys.exit(1 if benchmark.problems else 0)


if __name__ == "__main__":
    main()
