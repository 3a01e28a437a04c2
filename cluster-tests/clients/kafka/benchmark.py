"""Compares builds of Quorate with each other and with Apache Kafka, using Kafka's clients. Run it with `.ci/bench`, which
passes its options as one JSON argument. deploy/manual/reference/benchmark.md explains the method; keep the two in step.

Where the systems cannot be treated alike, the difference must favor Kafka. In particular, Quorate runs only during its
own turns, whereas Kafka stays up and idle during Quorate's turns so that its JVMs remain warm."""

import contextlib
import dataclasses
import glob
import json
import os
import pathlib
import shutil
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
from apache_kafka import JARS, Kafka
from benchmark_loads import TIMEOUT, client_settings, wait_until
from confluent_kafka.admin import AdminClient, NewTopic
from harness import BINARY, Cluster, read_metrics, run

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
# By default, both systems remove the files of a deleted topic a minute later, which would disturb another measurement.
KAFKA_SETTINGS = {"log.segment.delete.delay.ms": 200}
QUORATE_SETTINGS = {"QUORATE_DELETE_GRACE": "0s"}
# The keyed loads warm Kafka up with at least this many records per second, so that its JVMs compile their code in time.
WARM_UP_RATE = 3_000
# A load that measures latency saturates the machine if it uses more than this share of all cores.
SATURATED_CPU_SHARE = 0.75


@dataclasses.dataclass
class Column:
    title: str
    # The build of Quorate, or None for Apache Kafka.
    binary: str | None
    topic_settings: dict

    @property
    def is_kafka(self):
        return self.binary is None


def make_columns(options):
    builds = options["builds"]
    if len(builds) == 1:
        binary = builds[0]["binary"]
        columns = [Column("Quorate (fsync, default)", binary, {})]
        if options["page_cache"]:
            columns.append(Column("Quorate (page-cache)", binary, {"durability": "page-cache"}))
    else:
        columns = [Column(build["name"], build["binary"], {}) for build in builds]

    if options["kafka"]:
        columns.append(Column("Apache Kafka (default)", None, {}))
    if options["flush"]:
        columns.append(Column("Apache Kafka (flush.messages=1)", None, {"flush.messages": "1"}))
    return columns


@dataclasses.dataclass
class Load:
    run: Callable
    partitions: int
    figures: list


DISK_FIGURES = ["disk_requests_per_second", "disk_requests_per_batch"]
THROUGHPUT_FIGURES = ["mb_per_second", "cpu_seconds_per_gb", "machine_cpu_seconds_per_gb", *DISK_FIGURES]
LATENCY_FIGURES = ["p50_ms", "p99_ms", "cpu_us_per_record", "core_percent", "machine_core_percent"]
LOADS = {
    "java-1": Load(loads.throughput, 1, THROUGHPUT_FIGURES),
    "java-24": Load(loads.throughput, 24, THROUGHPUT_FIGURES),
    "keyed-24": Load(loads.keyed_records, 24, ["records_per_second", *LATENCY_FIGURES, *DISK_FIGURES]),
    "keyed-300": Load(loads.keyed_records, 300, ["records_per_second", *LATENCY_FIGURES, *DISK_FIGURES]),
    "neighbor": Load(loads.keyed_records_with_neighbor, 24, ["records_per_second", "p50_ms", "p99_ms"]),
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
    "machine_cpu_seconds_per_gb": "CPU time of the machine, s per GB",
    "disk_requests_per_second": "disk writes/s",
    "disk_requests_per_batch": "disk writes per batch",
    "records_per_second": "acknowledged records/s ↑",
    "p50_ms": "median latency, ms",
    "p99_ms": "p99 latency, ms",
    "cpu_us_per_record": "CPU time, µs per record",
    "core_percent": "CPU, % of one core",
    "machine_core_percent": "CPU of the machine, % of one core",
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


def machine_cpu_seconds():
    """The CPU time of the whole machine. It includes the clients, and the kernel threads that write to the disk."""
    user, nice, system, _, _, interrupts, soft_interrupts = map(int, pathlib.Path("/proc/stat").read_text().split()[1:8])
    return (user + nice + system + interrupts + soft_interrupts) / os.sysconf("SC_CLK_TCK")


def disk_requests():
    """The completed write requests of the disk that holds the data, or None if its file system has no single device."""
    device = os.stat(tempfile.gettempdir()).st_dev
    path = pathlib.Path(f"/sys/dev/block/{os.major(device)}:{os.minor(device)}/stat")
    return int(path.read_text().split()[4]) if path.exists() else None


def difference(before, after):
    return None if before is None else after - before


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


def free_bytes():
    return shutil.disk_usage(tempfile.gettempdir()).free


def settle(pids, limit):
    """Waits until these processes remove no more files, and for at most `limit` seconds until they use less than a fifth of a
    core. Then syncs the disk."""
    interval = 0.5
    deadline = time.monotonic() + limit
    while True:
        cpu_before, free_before = cpu_seconds(pids), free_bytes()
        time.sleep(interval)
        is_idle = cpu_seconds(pids) - cpu_before < 0.2 * interval
        if free_bytes() - free_before < 1e6 and (is_idle or time.monotonic() >= deadline):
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
        self.bootstrap = cluster.at if self.is_kafka else cluster.kafka_bootstrap
        self.wait_for_nodes()

    def wait_for_nodes(self):
        # The client is created only when the ports are open, so that its reconnect backoff adds nothing to the startup time.
        wait_until("the nodes to listen", lambda: all(map(accepts_connections, self.bootstrap.split(","))))
        self.admin = AdminClient(client_settings(self.bootstrap))
        wait_until("the nodes to join", lambda: len(self.admin.list_topics(timeout=TIMEOUT).brokers) == NODES)

    def warnings(self):
        """The warnings that Quorate's nodes have logged so far. Kafka runs without logging."""
        if self.is_kafka:
            return []
        logs = pathlib.Path(self.cluster.directory).glob("node-*.log")
        # Each line begins with its time, so new warnings come last.
        return sorted(line for log in logs for line in log.read_text().splitlines() if " WARN " in line)

    def produced_batches(self):
        """The batches that Quorate has acknowledged so far, or None for Kafka."""
        if self.is_kafka:
            return None
        return sum(int(read_metrics(address).get("quorate_produced_batches_total", 0)) for address in self.cluster.addresses.values())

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
        wait_until(f"the replicas of {topic}", lambda: self.is_in_sync(topic))

        # Short retries notice promptly when a leader becomes ready. Idempotence keeps them from writing a record twice.
        retries = {"enable.idempotence": True, "retry.backoff.ms": 20, "retry.backoff.max.ms": 100}
        producer = confluent_kafka.Producer(client_settings(self.bootstrap) | retries)
        wait_until(f"the metadata of {topic}", lambda: producer.list_topics(topic, TIMEOUT).topics[topic].partitions)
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
    machine_cpu_seconds: float
    disk_requests: int | None
    batches: int | None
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
    # The records per second of the keyed loads.
    rate: int
    java_producer: loads.JavaProducer
    pids: list
    idle_pids: list
    produced_batches: Callable
    window: Window = None

    def measure(self, count=lambda: 0):
        """Observes the nodes while the load runs. `count` returns the number of operations completed so far."""
        compilers = compiler_threads(self.pids)
        time.sleep(RAMP_UP)

        batches_before = self.produced_batches()
        requests_before = disk_requests()
        machine_before = machine_cpu_seconds()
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
        machine = machine_cpu_seconds() - machine_before
        requests = difference(requests_before, disk_requests())
        batches = difference(batches_before, self.produced_batches())
        self.window = Window(start, seconds, completed, cpu - compiling, compiling, idle, machine, requests, batches, resident)
        return self.window


class Benchmark:
    def __init__(self, options):
        self.options = options
        self.columns = make_columns(options)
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
        measures_startup = "startup" in self.options["loads"]
        for number in rounds if measures_startup else []:
            for binary in dict.fromkeys(column.binary for column in self.columns):
                # The last round uses the start of the long-lived Kafka cluster below.
                if binary or number != rounds[-1]:
                    with started(binary) as (system, started_at):
                        self.record_startup(number, binary, system, started_at)

        with contextlib.ExitStack() as stack:
            self.java_producer = stack.enter_context(loads.JavaProducer())
            if self.options["kafka"]:
                self.kafka, started_at = stack.enter_context(started(binary=None))
                if measures_startup:
                    self.record_startup(rounds[-1], None, self.kafka, started_at)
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
                with started(column.binary) as (system, _):
                    measure(number, column, system)

    def kafka_pids(self):
        return self.kafka.cluster.pids() if self.kafka else []

    def record_startup(self, number, binary, system, started_at):
        topic = system.create_topic(1, {})
        figures = {"ready_seconds": time.monotonic() - started_at}
        time.sleep(2)
        figures["resident_at_rest_mib"] = resident_mib(system.cluster.pids())
        system.delete_topic(topic)

        # Topic settings do not affect these figures, so the columns of a system share them.
        for column in self.columns:
            if column.binary == binary:
                self.record(number, column, "startup", figures)

    def warm_up(self):
        """Runs each selected load on Kafka for an equal share of the warm-up, and discards the results."""
        if not self.kafka:
            return self.warm_up_producer()
        if not self.options["warm_up"]:
            return
        for name in self.loads:
            self.report_progress(f"warming up Apache Kafka: {name}")
            with self.tolerating_failure(f"the warm-up with {name}"):
                seconds, rate = self.options["warm_up"] / len(self.loads), max(self.options["rate"], WARM_UP_RATE)
                self.run_load(name, self.kafka, {}, seconds, rate, settle_limit=0)

    def warm_up_producer(self):
        """Without Kafka's warm-up, the first build would be measured with a cold Java producer."""
        if any(LOADS[name].run is loads.throughput for name in self.loads):
            with started(self.columns[0].binary) as (system, _):
                self.run_load("java-24", system, {}, seconds=25, rate=WARM_UP_RATE, settle_limit=0)

    def measure_loads(self, number, column, system):
        resident = []
        for name in self.loads:
            with self.tolerating_failure(f"{name} on {column.title} in round {number}"):
                options = self.options
                figures = self.run_load(name, system, column.topic_settings, options["seconds"], options["rate"], options["settle"])
                self.record(number, column, name, figures)
                resident.append(figures["resident_mib"])
        if resident:
            self.record(number, column, "all loads", {"peak_resident_mib": max(resident)})

    def run_load(self, name, system, topic_settings, seconds, rate, settle_limit):
        load = LOADS[name]
        pids = system.cluster.pids()
        idle_pids = [] if system.is_kafka else self.kafka_pids()
        topic = system.create_topic(load.partitions, topic_settings)
        trial = Trial(system.bootstrap, topic, load.partitions, seconds, rate, self.java_producer, pids, idle_pids, system.produced_batches)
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
            # Ctrl-C also stops Kafka's nodes, so the request would only time out.
            if not self.interrupted:
                system.delete_topic(topic)

        window = trial.window
        if window.disk_requests is not None:
            figures["disk_requests_per_second"] = window.disk_requests / window.seconds
            if window.batches:
                figures["disk_requests_per_batch"] = window.disk_requests / window.batches
        return figures | {
            "machine_core_percent": 100 * window.machine_cpu_seconds / window.seconds,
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
            settle({*system.cluster.pids(), *self.kafka_pids()}, self.options["settle"])

            # Losing the active controller too takes longer. Leaving that to chance would mix two different cases.
            controller = system.cluster.controller()
            partition = next(partition for partition in system.partitions(topic) if partition.leader != controller)
            figures = loads.failover(system.bootstrap, topic, partition.id, lambda: system.cluster.kill(partition.leader))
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
        summary = ", ".join(f"{name} {format_number(figures[name])}" for name in ROWS[load] if name in figures)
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

    def format_ratio(self, load, figure, column):
        """The median ratio of a build to the first one within each round."""
        first = self.columns[0]
        if len(self.options["builds"]) == 1 or column.is_kafka or column is first:
            return ""
        values = self.values(figure, [column.title], load)
        first_values = self.values(figure, [first.title], load)
        if not len(values) == len(first_values) == self.options["rounds"] or not all(first_values):
            return ""
        return f", {statistics.median(value / base for value, base in zip(values, first_values)):.2f} ×"

    def format_winner(self, load, figure):
        """Which system is better with its default settings. Overlapping ranges show no difference."""
        kafka_column = next(column for column in self.columns if column.is_kafka)
        quorate, kafka = (self.values(figure, [column.title], load) for column in (self.columns[0], kafka_column))
        if min(len(quorate), len(kafka)) < 2 or figure == "records_per_second":
            return ""
        if min(quorate) <= max(kafka) and min(kafka) <= max(quorate):
            return "no clear difference"
        is_higher_better = FIGURE_TITLES[figure].endswith("↑")
        return "Quorate" if (quorate[0] > kafka[0]) == is_higher_better else "Kafka"

    def is_saturated(self, load, column):
        """Whether, in any round, the machine was nearly busy or the system did not keep up with the offered rate."""
        limit = 100 * self.environment["cores"] * SATURATED_CPU_SHARE
        is_busy = any(percent > limit for percent in self.values("machine_core_percent", [column.title], load))
        return is_busy or any(rate < 0.95 * self.options["rate"] for rate in self.values("records_per_second", [column.title], load))

    def print_report(self):
        has_winner = self.options["kafka"] and len(self.options["builds"]) == 1
        print_row("Load", "Figure", *(column.title for column in self.columns), *["Better with the defaults"] * has_winner)
        print_row("---", "---", *["---:"] * len(self.columns), *["---"] * has_winner)
        for load, figures in ROWS.items():
            for figure in figures:
                cells = [self.values(figure, [column.title], load) for column in self.columns]
                if any(cells):
                    ratios = [self.format_ratio(load, figure, column) for column in self.columns]
                    texts = [self.format_cell(values) + ratio for values, ratio in zip(cells, ratios)]
                    if has_winner:
                        texts.append(self.format_winner(load, figure))
                    print_row(load, FIGURE_TITLES[figure], *texts)

        print("\nEach cell shows the median and the range. Lower is better, except in rows marked ↑.")
        print("CPU and memory are sums over the three nodes. The CPU of the machine includes the clients and the kernel.")
        warm_up = f" Kafka's warm-up: {self.options['warm_up']:g} s." if self.options["kafka"] else ""
        print("Rounds: {rounds}. Each load was measured for {seconds:g} s. Keyed loads: {rate:,} records/s.".format(**self.options) + warm_up)
        print("{quorate}, Apache Kafka {kafka}, {java}, librdkafka {librdkafka}.".format(**self.environment))
        print("{cores} cores ({processor}), {memory_gib} GiB of memory, {file_system} file system.".format(**self.environment))

        quorate = [column.title for column in self.columns if not column.is_kafka]
        kafka = [column.title for column in self.columns if column.is_kafka]
        if kafka and (idle := self.values("idle_system_core_percent", quorate)):
            print(f"While Quorate was measured, the idle Kafka cluster used {format_summary(idle)} % of one core.")
        if compiling := self.values("compiler_core_percent", kafka):
            print(f"Kafka's CPU figures exclude JIT compilation, which used {format_summary(compiling)} % of one core.")
        for load in (name for name in self.loads if "p50_ms" in ROWS[name]):
            if titles := [column.title for column in self.columns if self.is_saturated(load, column)]:
                print(f"In {load}, these latencies are those of a saturated system: {', '.join(titles)}.")
        for problem in self.problems:
            print(f"\nWarning: {problem}")


class ClusterBesideClients(Cluster):
    """Linux divides CPU time between sessions first (autogroups), so Quorate must share the clients' session as Kafka does."""

    has_own_session = False


@contextlib.contextmanager
def started(binary):
    """Starts a new cluster of this build, or of Apache Kafka for None. Yields its `System` and the time at which its
    processes were launched."""
    # The fixture would drop these variables, with which a caller can change the settings of the nodes.
    settings = QUORATE_SETTINGS | {name: value for name, value in os.environ.items() if name.startswith("QUORATE_")}
    with tempfile.TemporaryDirectory() as directory:
        kafka = None if binary else Kafka(directory, NODES, KAFKA_SETTINGS, KAFKA_JVM_OPTIONS)
        os.sync()
        started_at = time.monotonic()
        with kafka or ClusterBesideClients(NODES, environment=settings, binary=binary) as cluster:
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
