#!/usr/bin/env python3
"""Generates the manual's reference from the code. `.ci/docs` checks it, and `.ci/docs --generate` updates it.

The pages are ordinary Markdown, in which this script owns the text between two comments:

    <!-- generated: NAME -->
    <!-- end of generated text -->

NAME is a key of what `generate_sections` returns, or `metrics`. The sources are the binary under test, a node that runs
it, the alerting rules and the OpenAPI document. To change a description, change it there.

A node omits a metric, and with it its labels, until it has a value. The metrics are therefore read from the Rust
sources, and compared with those that the node serves. Two things are kept as the page has them, and can be edited
there: the table to which a metric belongs, and the labels of one that the node does not serve.
"""

import argparse
import contextlib
import difflib
import json
import os
import re
import socket
import struct
import subprocess
import sys
import textwrap
import urllib.request
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent.parent
MANUAL = ROOT / "deploy/manual"
SECTION = re.compile(
    r"^(?P<start><!-- generated: (?P<name>[\w-]+) -->\n)(?P<body>.*?)(?=^<!-- end of generated text -->)",
    re.MULTILINE | re.DOTALL,
)
TIMEOUT_SECONDS = 90
SHOWN_LINES = 40

type Json = Any


class SourceError(Exception):
    """A source is not as this script expects it."""


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [header, ["---"] * len(header), *rows]
    cells = ([" ".join(cell.split()).replace("|", r"\|") for cell in line] for line in lines)
    return "".join(f"| {' | '.join(line)} |\n".replace("|  |", "| |") for line in cells)


def sentence(text: str) -> str:
    """Turns a help text into Markdown. Outside of code, `*` and `<` would be markup."""
    parts = text.strip().split("`")
    parts[::2] = [re.sub(r"([*<])", r"\\\1", part) for part in parts[::2]]
    return "`".join(parts).removesuffix(".") + "." if text else ""


def code(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


class Quorate:
    """Runs the binary without the caller's settings."""

    def __init__(self, binary: Path) -> None:
        self.binary = binary
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORATE_")}
        self.environment |= {"COLUMNS": "120", "NO_COLOR": "1"}

    def output(self, *arguments: str) -> str:
        result = subprocess.run(
            # The help repeats the name under which the binary was started.
            ["quorate", *arguments],
            executable=self.binary,
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
        if result.returncode != 0:
            raise SourceError(f"`quorate {' '.join(arguments)}` failed: {result.stderr}")
        return result.stdout

    def json(self, *arguments: str) -> Json:
        return json.loads(self.output(*arguments, "--output", "json"))

    @contextlib.contextmanager
    def node(self) -> Iterator[str]:
        """Runs a node on free ports, and yields its client address. Other commands use it meanwhile."""
        flags = ["--nodes", "1", "--base-port", "0", "--exit-with-parent", "--output", "json"]
        pipe = subprocess.PIPE
        with subprocess.Popen([self.binary, "dev", *flags], env=self.environment, stdin=pipe, stdout=pipe) as dev:
            assert dev.stdout
            address = next((line["ready"][0] for line in map(json.loads, dev.stdout) if "ready" in line), None)
            if address is None:
                raise SourceError("`quorate dev` did not start")
            self.environment["QUORATE_BOOTSTRAP"] = address
            try:
                yield address
            finally:
                del self.environment["QUORATE_BOOTSTRAP"]
                dev.communicate(timeout=TIMEOUT_SECONDS)


# Settings

SETTINGS_HEADER = ["Setting", "Default", "Description"]
LONG_MAX = str(2**63 - 1)
# Kafka's numbers for APIs and for kinds of resources.
DESCRIBE_CONFIGS = 32
INCREMENTAL_ALTER_CONFIGS = 44
TOPIC = 2
BROKER = 4
GROUP = 32


@dataclass
class Setting:
    name: str
    default: str | None
    description: str
    values: str = ""

    def row(self) -> list[str]:
        special_defaults = {None: "", "": '``""``', LONG_MAX: "No limit"}
        default = special_defaults.get(self.default, f"`{self.default}`")
        values = "" if self.values in ("", "true or false") else sentence(f"Values: {self.values}")
        return [f"`{self.name}`", default, f"{sentence(self.description)} {values}"]


def settings_table(settings: Iterable[Setting]) -> str:
    return table(SETTINGS_HEADER, (setting.row() for setting in settings))


def kafka_string(text: str) -> bytes:
    return struct.pack(">h", len(text)) + text.encode()


class KafkaResponse:
    """The response to a request about one resource. Only this protocol has the help of topic and group settings."""

    def __init__(self, address: str, api: int, version: int, body: bytes) -> None:
        host, port = address.rsplit(":", 1)
        request = struct.pack(">hhi", api, version, 0) + kafka_string("docs") + struct.pack(">i", 1) + body
        with socket.create_connection((host, int(port)), TIMEOUT_SECONDS) as connection:
            connection.sendall(struct.pack(">i", len(request)) + request)
            with connection.makefile("rb") as stream:
                self.data = stream.read(int.from_bytes(stream.read(4)))

        # The correlation ID, the throttle time and the number of resources.
        self.skip(12)
        self.error_code = self.number(2)
        self.error_message = self.string()
        self.skip(1)
        self.string()

    def skip(self, size: int) -> bytes:
        skipped = self.data[:size]
        self.data = self.data[size:]
        return skipped

    def number(self, size: int) -> int:
        return int.from_bytes(self.skip(size), signed=True)

    def string(self) -> str:
        return self.skip(max(self.number(2), 0)).decode()


def describe_settings(address: str, resource_type: int, resource: str) -> list[Setting]:
    # All settings, without synonyms and with documentation.
    body = bytes([resource_type]) + kafka_string(resource) + struct.pack(">i??", -1, False, True)
    response = KafkaResponse(address, DESCRIBE_CONFIGS, 3, body)
    if response.error_code:
        raise SourceError(f"cannot describe the settings of {resource}: {response.error_message}")

    settings = []
    for _ in range(response.number(4)):
        name = response.string()
        value = response.string()
        # Three flags, the empty list of synonyms, and the type.
        response.skip(8)
        settings.append(Setting(name, value, response.string()))
    return sorted(settings, key=lambda setting: setting.name)


def valid_values(address: str, resource_type: int, resource: str, name: str) -> str:
    """Returns the range of a setting, which a node names only in its error for an invalid value."""
    change = struct.pack(">i", 1) + kafka_string(name) + b"\0" + kafka_string("?")
    validate_only = b"\1"
    body = bytes([resource_type]) + kafka_string(resource) + change + validate_only
    message = KafkaResponse(address, INCREMENTAL_ALTER_CONFIGS, 0, body).error_message

    values = message.partition("must be ")[2]
    values = re.sub(r"^a (number|level)( of \w+)?( \(.*?\))? ", "", values)
    values = re.sub(rf"from (\S+) to {LONG_MAX}", r"\1 or more", values)
    return values.removeprefix("from ")


def topic_and_group_settings(address: str) -> dict[str, str]:
    topic_settings = describe_settings(address, TOPIC, "demo")
    # A topic with one replica reports a lower min.insync.replicas than the default.
    node_values = {setting.name: setting.default for setting in describe_settings(address, BROKER, "1")}
    for setting in topic_settings:
        setting.default = node_values.get(setting.name, setting.default)
        setting.values = valid_values(address, TOPIC, "demo", setting.name)
    ignored = [setting for setting in topic_settings if setting.description.startswith("Has no effect")]

    group_settings = describe_settings(address, GROUP, "group")
    for setting in group_settings:
        setting.values = valid_values(address, GROUP, "group", setting.name)
    consumer_settings = [setting for setting in group_settings if setting.name.startswith("consumer.")]

    return {
        "topic-settings": settings_table(setting for setting in topic_settings if setting not in ignored)
        + f"\nThese settings of Kafka are stored, but have no effect: {code(setting.name for setting in ignored)}.\n",
        "consumer-settings": settings_table(consumer_settings),
        "queue-settings": settings_table(setting for setting in group_settings if setting not in consumer_settings),
    }


def hidden_settings() -> dict[str, str]:
    """Returns each node setting that the help omits, with a valid value. `--print-config` omits one that is not set."""
    source = (ROOT / "src/config/src/keys.rs").read_text()
    examples = {"Bytes": "64MiB", "Count": "1000", "Duration": "1s"}
    definitions = re.findall(r'hidden\(\s*"([\w-]+)",\s*Kind::(\w+)[^;]*?(?:Some\("(.*?)"\)|None),?\s*\);', source)
    if not definitions:
        raise SourceError("src/config/src/keys.rs has no hidden settings")
    return {
        name: default or examples[kind] for name, kind, default in definitions if not name.startswith(("test-", "dev-"))
    }


def node_settings(quorate: Quorate) -> dict[str, str]:
    hidden = hidden_settings()
    values = {"node-id": "1", "data-dir": "data", "controllers": "1@node1:7071"} | hidden
    rows = quorate.json("server", "--print-config", *(f"--{name}={value}" for name, value in values.items()))
    settings = [Setting(row["name"], row["default"], row["help"], row["range"]) for row in rows]
    return {
        "node-settings": settings_table(setting for setting in settings if setting.name not in hidden),
        "advanced-settings": settings_table(setting for setting in settings if setting.name in hidden),
    }


def cluster_settings(quorate: Quorate) -> str:
    """Reads the first table of the text output, because the JSON has no descriptions."""
    lines = quorate.output("cluster", "set").partition("\n\n")[0].splitlines()[1:]
    rows = (line.split(maxsplit=3) for line in lines)
    return settings_table(Setting(name, value, description) for name, value, _source, description in rows)


# Commands


def command_pages(quorate: Quorate, command: Sequence[str]) -> str:
    """Returns the help of a command, followed by that of its subcommands."""
    text = quorate.output(*command, "--help")
    listings = "".join(re.findall(r"^[\w ]*[Cc]ommands:\n((?: .*\n)+)", text, re.MULTILINE))
    subcommands = [name for name in re.findall(r"^  ([a-z][\w-]*)", listings, re.MULTILINE) if name != "help"]

    if command:
        text = re.sub(r"^Common options:\n(?:(?: .*)?\n)*", "", text, flags=re.MULTILINE)
    text = "\n".join(line.rstrip() for line in text.strip().splitlines())
    heading = "###" if len(command) > 1 else "##"
    page = f"{heading} {' '.join(['quorate', *command])}\n\n```text\n{text}\n```\n"

    with ThreadPoolExecutor(2) as pool:
        return "\n".join([page, *pool.map(lambda name: command_pages(quorate, [*command, name]), subcommands)])


# Metrics

METRIC_NAME = r"(?:quorate|process)_\w+"
# A name, and its description: the next string if that is close by and starts like a sentence, not counting a type.
METRIC_DEFINITION = re.compile(
    rf'(?:describe_(?P<macro>\w+)!\(\s*)?"(?P<name>{METRIC_NAME})"[,;]'
    r'(?:[^"]|"counter"|"gauge"){1,100}"(?P<help>[A-Z0-9](?:[^"\\]|\\.)*)"',
    re.DOTALL,
)


@dataclass
class Metric:
    type: str
    description: str
    # None if the node has served no sample.
    labels: list[str] | None = None


def defined_metrics() -> dict[str, Metric]:
    metrics = {}
    for path in sorted(ROOT.glob("src/*/src/**/*.rs")):
        if "tests" in (path.stem, path.parent.name):
            continue
        for match in METRIC_DEFINITION.finditer(path.read_text().partition("#[cfg(test)]\nmod tests {")[0]):
            metric_type = match["macro"] or ("counter" if match["name"].endswith("_total") else "gauge")
            metrics[match["name"]] = Metric(metric_type, re.sub(r"\\\n\s*", "", match["help"]))
    return metrics


def add_served_metrics(metrics: dict[str, Metric], address: str) -> None:
    """Adds the labels that the node serves, and checks that `defined_metrics` has read its metrics correctly."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://{address}/metrics", timeout=TIMEOUT_SECONDS) as response:
        text = response.read().decode()

    for name, metric_type in re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE):
        if name not in metrics or metrics[name].type != metric_type:
            raise SourceError(f"a node serves the {metric_type} {name}, but METRIC_DEFINITION finds no such definition")
        if f"# HELP {name} {metrics[name].description}\n" not in text:
            raise SourceError(f"a node describes {name} differently than {metrics[name].description!r} in the sources")
        if sample := re.search(rf"^{name}(?:_count)?(?:\{{(.*)\}})? ", text, re.MULTILINE):
            metrics[name].labels = re.findall(r'(\w+)="(?:[^"\\]|\\.)*"', sample[1] or "")


def metric_rows(text: str) -> dict[str, list[str]]:
    """Returns the labels of each metric in these tables."""
    rows = re.findall(rf"^\| `({METRIC_NAME})` \| \w+ \|(.*?)\|", text, re.MULTILINE)
    return {name: re.findall(r"\w+", labels) for name, labels in rows}


def metrics_table(metrics: dict[str, Metric], old_table: str, page: str) -> str:
    """Updates one table of the page. A new metric follows the listed one whose name is the most similar."""
    old_labels = metric_rows(old_table)
    listed = list(metric_rows(page))
    names = [name for name in old_labels if name in metrics]
    for name in sorted(metrics.keys() - listed):
        neighbor = max(listed, key=lambda other: len(os.path.commonprefix([name, other])))  # noqa: RUF071 (not paths)
        if neighbor in old_labels:
            names.insert(names.index(neighbor) + 1 if neighbor in names else len(names), name)

    rows = []
    for name in names:
        metric = metrics[name]
        labels = old_labels.get(name, []) if metric.labels is None else metric.labels
        rows.append([f"`{name}`", metric.type, code(sorted(labels)), sentence(metric.description)])
    return table(["Metric", "Type", "Labels", "Description"], rows)


# Alerts


def alert_field(rule: str, name: str) -> str:
    """Returns a field of a rule, which is either on the line of its name or in a more deeply indented block."""
    match = re.search(rf"^( +){name}: (?:\|\n((?:\1 .*\n)+)|(.*))", rule, re.MULTILINE)
    if not match:
        return ""
    return textwrap.dedent(match[2]).strip() if match[2] else match[3].removeprefix('"').removesuffix('"')


def alerts() -> str:
    sections = []
    for rule in (ROOT / "deploy/monitoring/alerts.yml").read_text().split("- alert: ")[1:]:
        summary = re.sub(r"\{\{ \$labels\.(\w+) }}", lambda label: label[1].upper(), alert_field(rule, "summary"))
        summary = re.sub(r"\{\{ \$value.*?}}", "VALUE", summary)
        duration = alert_field(rule, "for")
        runbook = alert_field(rule, "runbook").replace("deploy/manual", "..")
        sections.append(
            f"## {rule.split()[0]}\n\n"
            f"**{alert_field(rule, 'severity').capitalize()}{f', after {duration}' if duration else ''}.** "
            f"{summary} [What to do]({runbook}).\n\n"
            f"```text\n{alert_field(rule, 'expr')}\n```\n"
        )
    return "\n".join(sections)


# The HTTP API


def schema_name(schema: Json) -> str:
    """Describes a JSON Schema in a few words, with links to the named objects in it."""
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "enum" in schema:
        return code(schema["enum"])
    if "oneOf" in schema and "type" not in schema:
        return ", or ".join(map(schema_name, schema["oneOf"]))

    types = schema.get("type", "any")
    name = " or ".join(types) if isinstance(types, list) else str(types)
    if "items" in schema:
        name = name.replace("array", f"array of {schema_name(schema['items'])}")
    if schema.get("maximum", 2**63) < 2**31 - 1:
        name += f", {schema.get('minimum', 0)} to {schema['maximum']}"
    return name


def http_operation(method: str, path: str, operation: Json) -> str:
    parts = [f"### {method.upper()} {path}", operation["summary"], operation.get("description", "")]

    rows = []
    for parameter in operation.get("parameters", []):
        # The shared parameters are those in the path.
        if "$ref" in parameter:
            continue
        schema = parameter["schema"]
        name = f"`{parameter['name']}`" + (" (header)" if parameter["in"] == "header" else "")
        default = f"`{json.dumps(schema['default']).strip('"')}`" if "default" in schema else ""
        default = "Required" if parameter.get("required") else default
        rows.append([name, schema_name(schema), default, parameter["description"]])
    if rows:
        parts.append(table(["Parameter", "Type", "Default", "Description"], rows).rstrip())

    if body := operation.get("requestBody"):
        parts.append(f"**JSON body:** {schema_name(body['content']['application/json']['schema'])}.")
    for status, response in operation["responses"].items():
        if "$ref" not in response:
            schema = response.get("content", {}).get("application/json", {}).get("schema", {})
            link = f" See {schema_name(schema)}." if "$ref" in schema else ""
            parts.append(f"**Status {status}:** {response['description']}{link}")
    return "\n\n".join(part for part in parts if part) + "\n"


def http_fields(schema: Json, prefix: str = "") -> Iterator[list[str]]:
    for name, field in schema.get("properties", {}).items():
        if field.get("description") != "Ignored.":
            yield [f"`{prefix}{name}`", schema_name(field), field.get("description", "")]
            yield from http_fields(field.get("items", {}), f"{prefix}{name}[].")


def http() -> str:
    document = json.loads((ROOT / "proto/openapi.json").read_text())
    components = document["components"]

    parts = ["## Requests\n"]
    errors = set()
    for path, operations in sorted(document["paths"].items(), key=lambda item: "/topics" not in item[0]):
        for method, operation in operations.items():
            parts.append(http_operation(method, path, operation))
            for status, response in operation["responses"].items():
                if "$ref" in response:
                    errors.add((status, components["responses"][response["$ref"].rpartition("/")[2]]["description"]))

    parts.append("## Errors\n\nThe body of an error is a [Problem](#problem).\n")
    parts.append(table(["Status", "Cause"], sorted(errors)))

    parts.append("## Objects\n")
    for name, schema in components["schemas"].items():
        parts.append(f"### {name}\n")
        parts += [f"Has the fields of {schema_name(base)} too.\n" for base in schema.get("allOf", [])]
        if "description" in schema:
            parts.append(f"{schema['description']}\n")
        if fields := list(http_fields(schema)):
            parts.append(table(["Field", "Type", "Description"], fields))
        else:
            parts.append(f"Type: {schema_name(schema)}.\n")
    return "\n".join(parts)


# Pages


def generate_sections(quorate: Quorate, address: str) -> dict[str, str]:
    return {
        **node_settings(quorate),
        **topic_and_group_settings(address),
        "cluster-settings": cluster_settings(quorate),
        "commands": command_pages(quorate, []),
        "alerts": alerts(),
        "http": http(),
    }


def generate_pages(binary: Path) -> dict[Path, str]:
    """Returns the text that each page with generated sections should have."""
    quorate = Quorate(binary)
    metrics = defined_metrics()
    with quorate.node() as address:
        sections = generate_sections(quorate, address)
        add_served_metrics(metrics, address)
    unused = sections.keys() | {"metrics"}

    def replace(section: re.Match[str]) -> str:
        name = section["name"]
        unused.discard(name)
        if name == "metrics":
            body = metrics_table(metrics, section["body"], section.string)
        elif name in sections:
            body = sections[name]
        else:
            raise SourceError(f"a page has the unknown section {name}")
        return f"{section['start']}\n{body}\n"

    texts = {page: page.read_text() for page in sorted(MANUAL.rglob("*.md"))}
    pages = {page: SECTION.sub(replace, text) for page, text in texts.items() if SECTION.search(text)}
    if unused:
        raise SourceError(f"no page has the sections {', '.join(sorted(unused))}")
    return pages


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a page is stale")
    arguments = parser.parse_args()
    if "BINARY_UNDER_TEST" not in os.environ:
        parser.error("BINARY_UNDER_TEST is not set")

    try:
        pages = generate_pages(Path(os.environ["BINARY_UNDER_TEST"]).resolve(strict=True))
    except SourceError as error:
        sys.exit(f"FAILED to generate the reference: {error}")

    stale = {page: text for page, text in pages.items() if page.read_text() != text}
    for page, text in stale.items():
        if arguments.check:
            difference = difflib.unified_diff(page.read_text().splitlines(), text.splitlines(), n=0, lineterm="")
            print(f"FAILED {os.path.relpath(page)} is stale; `.ci/docs --generate` makes these changes:")
            print(*list(difference)[2:SHOWN_LINES], sep="\n")
        else:
            page.write_text(text)
            print(f"updated {os.path.relpath(page)}")
    if stale and arguments.check:
        sys.exit(1)
    print(f"ok the generated reference in {len(pages)} pages")


if __name__ == "__main__":
    main()
