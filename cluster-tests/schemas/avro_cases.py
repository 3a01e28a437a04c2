"""Writes random Avro cases into a directory, for the tests in src/schema/src/avro/differential_tests.rs. `.ci/schemas` runs this.

avro-pairs.jsonl has pairs of schemas with the texts and verdicts of Java's Avro, whose jars must be in AVRO_JARS.
avro-records.jsonl has records that fastavro has written, and the values that it reads from them. SEED selects other cases.
"""

import base64
import copy
import datetime
import decimal
import io
import itertools
import json
import math
import os
import random
import struct
import subprocess
import sys
import uuid
from dataclasses import dataclass, field
from pathlib import Path

import fastavro

PAIRS = 10_000
RECORD_SCHEMAS = 1_000
RECORDS_PER_SCHEMA = 5

PRIMITIVES = ["null", "boolean", "int", "long", "float", "double", "bytes", "string"]
NAMED = ["record", "enum", "fixed"]
NAMES = ["Order", "Item", "User", "Node", "Größe", "map"]
NAMESPACES = ["", "shop", "shop", "shop.v2"]
SYMBOLS = ["A", "B", "C", "D", "E"]
TEXTS = ["", "plain", 'a "quoted" \\ /', "line\nbreak\t\x01\x1f\x7f", "né 日本 🙂"]
CONSTANTS = [True, 0, -7, 2**62, 1.0, -0.0, 0.001, 1e-4, 9999999.5, 1e7, 1.25e300, [], {"b": [1.5], "a": None}, *TEXTS]

# The base type of each logical type, and the range that Python's datetime can represent.
MILLISECONDS = (-62_135_596_800_000, 253_402_300_799_999)
MICROSECONDS = (MILLISECONDS[0] * 1000, MILLISECONDS[1] * 1000)
TEMPORAL = {
    "date": ("int", (-719_162, 2_932_896)),
    "time-millis": ("int", (0, 86_399_999)),
    "time-micros": ("long", (0, 86_399_999_999)),
    "timestamp-millis": ("long", MILLISECONDS),
    "timestamp-micros": ("long", MICROSECONDS),
    "local-timestamp-millis": ("long", MILLISECONDS),
    "local-timestamp-micros": ("long", MICROSECONDS),
}

counter = itertools.count()


@dataclass(eq=False)
class Node:
    """A type or a field. A named type is one object, however often it is used."""

    kind: str
    name: str = ""
    namespace: str = ""
    children: list[Node] = field(default_factory=list)
    attributes: dict = field(default_factory=dict)

    @property
    def full_name(self):
        return f"{self.namespace}.{self.name}" if self.namespace else self.name

    @property
    def branch_name(self):
        return self.full_name if self.kind in NAMED else self.kind


def chance(probability):
    return random.random() < probability


def walk(node, nodes=None):
    nodes = [] if nodes is None else nodes
    if node not in nodes:
        nodes.append(node)
        for child in node.children:
            walk(child, nodes)
    return nodes


def random_primitive():
    if chance(0.75):
        return Node(random.choice(PRIMITIVES))
    name = random.choice([*TEMPORAL, "decimal", "decimal", "uuid"])
    if name == "decimal":
        return Node("bytes", attributes=random_decimal(40))
    return Node("string" if name == "uuid" else TEMPORAL[name][0], attributes={"logicalType": name})


def random_decimal(max_precision):
    precision = random.randint(1, max_precision)
    return {"logicalType": "decimal", "precision": precision, "scale": random.randint(0, precision)}


def random_field(depth, named):
    return Node("field", f"f{next(counter)}", children=[random_type(depth, named)])


def random_type(depth, named, kind=None):
    kinds = ["primitive"] * 4 + ["enum", "fixed", "reference"]
    if depth > 0:
        kinds += ["record", "record", "union", "union", "union", "array", "map"]

    match kind := kind or random.choice(kinds):
        case "reference" if named:
            return random.choice(named)
        case "primitive" | "reference":
            return random_primitive()
        case "array" | "map":
            return Node(kind, children=[random_type(depth - 1, named)])
        case "union":
            branches = [random_type(depth - 1, named) for _ in range(random.randint(1, 4))]
            branches = {branch.branch_name: branch for branch in branches if branch.kind != "union"}
            return Node(kind, children=list(branches.values()) or [Node("null")])

    node = Node(kind, random.choice(NAMES) + random.choice(["", "", "2", "3"]), random.choice(NAMESPACES))
    named.append(node)
    if kind == "record":
        node.children = [random_field(depth - 1, named) for _ in range(random.randint(0, 5))]
    elif kind == "enum":
        node.attributes["symbols"] = random.sample(SYMBOLS, random.randint(1, 4))
    elif chance(0.3):
        node.attributes = {"size": 9, **random_decimal(20)}
    else:
        node.attributes["size"] = random.randint(1, 3)
    return node


def is_valid(root):
    nodes = walk(root)
    named = [node for node in nodes if node.kind in NAMED]
    if len({node.full_name for node in named}) < len(named) or any(node.full_name == "map" for node in named):
        return False

    # Java and fastavro cannot always resolve a name without a namespace from within a namespace.
    for record in named:
        if record.namespace and any(node.kind in NAMED and not node.namespace for node in walk(record)):
            uses = [child for node in nodes for child in node.children] + [root]
            if any(not node.namespace and uses.count(node) > 1 for node in walk(record) if node.kind in NAMED):
                return False

    for node in nodes:
        names = [child.branch_name for child in node.children]
        if node.kind == "union" and ("union" in names or len(set(names)) < len(names)):
            return False
    return True


def random_schema():
    while True:
        root = random_type(3, [], "record" if chance(0.8) else None)
        if is_valid(root):
            return root


def decorate(root):
    """Adds what Java must print again. Field defaults rarely match their types, which is allowed."""
    for node in walk(root):
        if node.kind == "field" and chance(0.4):
            is_floating = node.children[0].kind in ("float", "double")
            node.attributes["default"] = random.choice([1, 2.5, "3", "NaN"] if is_floating else [None, 2**70, *CONSTANTS])
        if node.kind == "field" and chance(0.1):
            node.attributes["order"] = random.choice(["ascending", "descending", "ignore"])
        if node.kind == "enum" and chance(0.3):
            node.attributes["default"] = node.attributes["symbols"][0]
        if node.kind != "union" and chance(0.1):
            node.attributes["doc"] = random.choice(TEXTS)
        if node.kind != "union" and chance(0.1):
            node.attributes |= {key: random.choice(CONSTANTS) for key in random.sample(["z", "connect.name", "a"], 2)}


def rename(node):
    if chance(0.7):
        alias = node.full_name if chance(0.7) else node.name
        node.attributes["aliases"] = [*node.attributes.get("aliases", []), alias]
    if node.kind == "field":
        node.name = f"f{next(counter)}"
    elif chance(0.6):
        node.name = random.choice(NAMES)
    else:
        node.namespace = random.choice(NAMESPACES)


def mutate(root):
    nodes = walk(root)
    named = [node for node in nodes if node.kind in NAMED]
    node = random.choice(nodes)

    match node.kind:
        case "record" | "enum" | "fixed" | "field" if chance(0.3):
            rename(node)
        case "record" | "union" if len(node.children) > 1 and chance(0.5):
            random.shuffle(node.children)
            node.children.pop()
        case "record":
            node.children.append(random_field(1, named))
            if chance(0.5):
                node.children[-1].attributes["default"] = None
        case "union":
            node.children.insert(0, random_type(1, named))
        case "enum":
            symbols = random.sample(SYMBOLS, random.randint(1, 5))
            node.attributes["symbols"] = symbols
            node.attributes["default"] = symbols[0] if chance(0.4) else None
        case "fixed":
            node.attributes["size"] += 1
        case "field" | "array" | "map":
            child = node.children[0]
            if child.kind == "union":
                node.children = [random.choice(child.children)]
            elif chance(0.6):
                node.children = [Node("union", children=[random_type(1, named), child])]
            else:
                node.children = [random_type(1, named)]
        case _:
            node.kind = random.choice(PRIMITIVES[2:])

    # Java refuses to parse other strings as the default of a floating-point field.
    for node in nodes:
        if node.kind == "field" and node.children[0].kind in ("float", "double") and node.attributes.get("default") in TEXTS:
            node.attributes["default"] = 0


def spell(node, namespace, defined):
    """Returns the JSON for a type, in one of its many spellings."""
    if node.kind == "union":
        return [spell(child, namespace, defined) for child in node.children]
    if node in defined:
        is_ambiguous = node.name == "map" or any(other.full_name == node.name for other in defined)
        return node.name if node.namespace == namespace and not is_ambiguous and chance(0.5) else node.full_name
    if node.kind in PRIMITIVES and not node.attributes and chance(0.8):
        return node.kind

    members = {"type": node.kind, **node.attributes}
    if node.kind in NAMED:
        defined.add(node)
        if node.namespace and chance(0.3):
            members["name"] = node.full_name
        else:
            members["name"] = node.name
            if node.namespace != namespace or chance(0.3):
                members["namespace"] = node.namespace

    if node.kind == "record":
        members["fields"] = [spell(child, node.namespace, defined) for child in node.children]
    elif node.kind == "field":
        members |= {"name": node.name, "type": spell(node.children[0], namespace, defined)}
    elif node.children:
        members["items" if node.kind == "array" else "values"] = spell(node.children[0], namespace, defined)
    return dict(random.sample(list(members.items()), len(members)))


def random_pair():
    while True:
        first = random_schema()
        decorate(first)
        second = random_schema() if chance(0.03) else copy.deepcopy(first)
        for _ in range(random.randint(1, 4)):
            mutate(second)
        if is_valid(second):
            reader, writer = random.sample([first, second], 2)
            return {"reader": json.dumps(spell(reader, "", set())), "writer": json.dumps(spell(writer, "", set()))}


def write_pairs(path):
    pairs = "".join(json.dumps(random_pair()) + "\n" for _ in range(PAIRS))
    command = ["java", "--class-path", f"{os.environ['AVRO_JARS']}/*", Path(__file__).with_name("AvroVerdicts.java")]
    output = subprocess.run(command, input=pairs.encode(), stdout=subprocess.PIPE, check=True).stdout
    path.write_bytes(output)

    verdicts = [json.loads(line)["compatible"] for line in output.splitlines()]
    print(f"Avro: {len(verdicts)} pairs, of which {sum(verdicts)} are compatible")
    assert PAIRS / 4 < sum(verdicts) < PAIRS * 3 / 4, "the verdicts are too one-sided"


class TooDeep(Exception):
    """Some recursive types have no finite value."""


def random_value(node, depth=0):
    if depth > 12:
        raise TooDeep
    logical_type = node.attributes.get("logicalType")
    if logical_type in TEMPORAL:
        return random.randint(*TEMPORAL[logical_type][1])
    if logical_type == "uuid":
        return str(uuid.UUID(int=random.getrandbits(128)))
    if logical_type == "decimal":
        limit = 10 ** random.randint(1, node.attributes["precision"]) - 1
        return decimal.Decimal(f"{random.randint(-limit, limit)}e-{node.attributes['scale']}")

    count = random.randint(0, 3) if depth < 5 else 0
    match node.kind:
        case "null":
            return None
        case "boolean":
            return chance(0.5)
        case "int" | "long":
            bits = random.choice([3, 14, 31 if node.kind == "int" else 63])
            return random.choice([-(2**bits), 2**bits - 1, random.randrange(-(2**bits), 2**bits)])
        case "float" | "double":
            layout = "<f" if node.kind == "float" else "<d"
            (number,) = struct.unpack(layout, random.randbytes(struct.calcsize(layout)))
            return number if chance(0.7) else random.choice([0.0, 0.1, -3.0, math.nan, math.inf, -math.inf])
        case "bytes" | "fixed":
            return random.randbytes(node.attributes.get("size", count * 2))
        case "string":
            return random.choice(TEXTS)
        case "enum":
            return random.choice(node.attributes["symbols"])
        case "array":
            return [random_value(node.children[0], depth + 1) for _ in range(count)]
        case "map":
            return {key: random_value(node.children[0], depth + 1) for key in random.sample(TEXTS, count)}
        case "union":
            branch = random.choice(node.children)
            return branch.branch_name, random_value(branch, depth + 1)
        case "record":
            return {child.name: random_value(child.children[0], depth + 1) for child in node.children}


def readable(value):
    """Returns the JSON text that Quorate should show for a value that fastavro has read."""
    match value:
        case dict():
            return "{" + ",".join(f"{json.dumps(key)}:{readable(item)}" for key, item in value.items()) + "}"
        case list():
            return "[" + ",".join(map(readable, value)) + "]"
        case decimal.Decimal():
            return f"{value:f}"
        case float():
            return json.dumps({"$float": value} if math.isfinite(value) else json.dumps(value))
        case bytes():
            return json.dumps(base64.b64encode(value).decode())
        case datetime.datetime() | datetime.time():
            digits = "microseconds" if value.microsecond % 1000 else "milliseconds" if value.microsecond else "seconds"
            return json.dumps(value.isoformat(timespec=digits).replace("+00:00", "Z"))
        case datetime.date() | uuid.UUID():
            return json.dumps(str(value))
        case _:
            return json.dumps(value)


def random_records():
    while True:
        root = random_schema()
        try:
            values = [random_value(root) for _ in range(RECORDS_PER_SCHEMA)]
            break
        except TooDeep:
            pass

    text = json.dumps(spell(root, "", set()))
    schema = fastavro.parse_schema(json.loads(text))
    records = []
    for value in values:
        buffer = io.BytesIO()
        fastavro.schemaless_writer(buffer, schema, value)
        buffer.seek(0)
        records.append([base64.b64encode(buffer.getvalue()).decode(), readable(fastavro.schemaless_reader(buffer, schema))])
    return {"schema": text, "records": records}


def write_records(path):
    path.write_text("".join(json.dumps(random_records()) + "\n" for _ in range(RECORD_SCHEMAS)))
    print(f"Avro: {RECORD_SCHEMAS * RECORDS_PER_SCHEMA} records of {RECORD_SCHEMAS} schemas")


if __name__ == "__main__":
    directory = Path(sys.argv[1])
    random.seed(int(os.environ.get("SEED", "1")))
    write_records(directory / "avro-records.jsonl")
    write_pairs(directory / "avro-pairs.jsonl")
