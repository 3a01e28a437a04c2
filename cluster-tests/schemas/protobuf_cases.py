"""Writes DIR/protobuf.jsonl: random .proto files with the descriptors of protoc, and random records with the JSON of
Python's protobuf. The test `protobuf::tests::differential` of the crate quorate-schema reads it.

Usage: protobuf_cases.py DIR [SEED]
"""

import base64
import json
import math
import os
import random
import sys
import tempfile
from importlib import resources
from pathlib import Path

from google.protobuf import descriptor_pb2, descriptor_pool, json_format, message_factory
from google.protobuf.descriptor import FieldDescriptor
from grpc_tools import protoc

FILES = 300
RECORDS_PER_FILE = 20

INTEGERS = {
    **dict.fromkeys(["int32", "sint32", "sfixed32"], (-(2**31), 2**31 - 1)),
    **dict.fromkeys(["int64", "sint64", "sfixed64"], (-(2**63), 2**63 - 1)),
    **dict.fromkeys(["uint32", "fixed32"], (0, 2**32 - 1)),
    **dict.fromkeys(["uint64", "fixed64"], (0, 2**64 - 1)),
}
KEYS = [*INTEGERS, "bool", "string"]
SCALARS = [*KEYS, "float", "double", "bytes"]
TYPE_NAMES = {getattr(FieldDescriptor, f"TYPE_{name.upper()}"): name for name in SCALARS}
WELL_KNOWN = ["Timestamp", "Duration", "Any", "Struct", "Value", "Int64Value", "StringValue", "FloatValue", "BytesValue"]
IMPORTS = [f"google/protobuf/{name}.proto" for name in ["timestamp", "duration", "any", "struct", "wrappers"]]

# The custom options for each kind of declaration, with the numbers 50000 and above.
TARGETS = ["File", "Message", "Field", "Oneof", "Enum", "EnumValue", "Service", "Method", "ExtensionRange"]
COMMON = """syntax = "proto3";
package common;
import "google/protobuf/descriptor.proto";
enum Level { LOW = 0; HIGH = 1; }
message Note {
  string text = 1; repeated sint64 numbers = 2; map<string, int32> labels = 3; Note next = 4; Level level = 5;
  double weight = 6; bytes blob = 7;
}
""" + "".join(
    f"extend google.protobuf.{target}Options {{ Note {target}_note = 50000; repeated int32 {target}_ids = 50001;"
    f" float {target}_ratio = 50002; Level {target}_level = 50003; }}\n"
    for target in TARGETS
)
STANDARD_OPTIONS = {
    "File": ['java_package = "com.example"', "optimize_for = CODE_SIZE", "java_multiple_files = false"],
    "Method": ["idempotency_level = IDEMPOTENT"],
    **dict.fromkeys(["Message", "Field", "Enum", "EnumValue", "Service"], ["deprecated = true"]),
}


def chance(probability):
    return random.random() < probability


def scalar(kind):
    if kind in INTEGERS:
        low, high = INTEGERS[kind]
        return random.choice([0, 1, low, high, random.randint(low, high), random.randint(max(low, -300), 300)])
    if kind == "bool":
        return chance(0.5)
    if kind == "string":
        return "".join(random.choices("ab {.\"'\\\n\0é€😀", k=random.randrange(6)))
    if kind == "bytes":
        return random.randbytes(random.randrange(6))
    return random.choice([0.0, -0.0, 0.1, math.inf, -math.inf, math.nan, random.uniform(-9, 9) * 10 ** random.randint(-30, 30)])


def literal(kind):
    value = scalar(kind)
    if kind in ("string", "bytes"):
        return quoted(value.encode() if kind == "string" else value)
    return str(value).lower()


def quoted(data):
    return '"' + "".join(chr(byte) if byte in b" {.'" else random.choice(["\\x%02x", "\\%03o"]) % byte for byte in data) + '"'


def note(depth=0):
    parts = [
        f"text: {literal('string')}",
        f"numbers: [{literal('sint64')}, 2]",
        'labels { key: "z" value: 0 } labels: { key: "a", value: 7 }',
        f"level: {random.choice(['LOW', 'HIGH'])}",
        f"weight: {literal('double')}",
        f"blob: {literal('bytes')}",
        f"next {note(depth + 1)}" if depth < 2 else "",
    ]
    return "{ " + " ".join(random.sample(parts, random.randrange(5))) + " }"


def options(target):
    if chance(0.8):
        return []
    name = f"common.{target}"
    choices = [
        random.choice([f"({name}_note) = {note()}", f"({name}_note).next.text = {literal('string')}"]),
        f"({name}_ids) = {literal('int32')}",
        f"({name}_ids) = 5",
        f"({name}_ratio) = {random.choice(['0', '0.1', '-3', '1e30'])}",
        f"({name}_level) = {random.choice(['LOW', 'HIGH'])}",
        *STANDARD_OPTIONS.get(target, []),
    ]
    return random.sample(choices, random.randint(1, 3))


def statements(target):
    return "".join(f"option {option};\n" for option in options(target))


def bracketed(items):
    return f" [{', '.join(items)}]" if items else ""


class RandomFile:
    def __init__(self):
        self.is_proto2 = chance(0.5)
        self.count = 0
        self.messages = ["common.Note", *(f"google.protobuf.{name}" for name in random.sample(WELL_KNOWN, 4))]
        self.enums = {}
        self.extendable = []

    def name(self, *patterns):
        self.count += 1
        return random.choice(patterns).format(self.count)

    def text(self):
        package = random.choice(["", "shop", "com.example.v1"])
        scope = f".{package}" if package else ""
        lines = [f'syntax = "proto{2 if self.is_proto2 else 3}";', f"package {package};" if package else ""]
        for name in random.sample([*IMPORTS, "common.proto"], len(IMPORTS) + 1):
            lines.append(f'import {random.choice(["", "", "public "])}"{name}";')
        lines.append(statements("File"))
        lines += [self.enum(scope) for _ in range(random.randrange(3))]
        lines += [self.message(scope, 0) for _ in range(random.randint(1, 3))]
        lines += [self.extension(scope, 0), self.message(scope, 1), self.service() if chance(0.3) else ""]
        return "\n".join(lines)

    def enum(self, scope):
        name = self.name("Enum{}")
        numbers = random.sample([-5, 1, 2, 3, 2**31 - 1], random.randint(1, 3))
        numbers = numbers if self.is_proto2 else [0, *numbers]
        values = [self.name("VALUE_{}") for _ in numbers]
        self.enums[f"{scope}.{name}"] = values

        body = "".join(f"{value} = {number}{bracketed(options('EnumValue'))};\n" for value, number in zip(values, numbers))
        reserved = 'reserved 10 to 20, -9; reserved "GONE";' if chance(0.2) else ""
        return f"enum {name} {{\n{statements('Enum')}{body}{reserved}}}"

    def message(self, scope, depth):
        name = self.name("Message{}")
        self.messages.append(f"{scope}.{name}")
        return f"message {name} {self.body(f'{scope}.{name}', depth)}"

    def body(self, scope, depth):
        numbers = iter(random.sample([*range(1, 40), 2047, 2048, 2**29 - 1], 42))
        lines = [statements("Message")]
        for _ in range(random.randrange(9 - 3 * min(depth, 2))):
            lines.append(self.member(scope, depth, numbers))
        if chance(0.2):
            lines.append('reserved 60 to 70, 50; reserved "old", "gone";')
        if self.is_proto2 and chance(0.3):
            lines.append(f"extensions 90, 100 to 1999{bracketed(options('ExtensionRange'))};")
            self.extendable.append(scope)
        return "{\n" + "\n".join(lines) + "\n}"

    def member(self, scope, depth, numbers):
        match random.randrange(12):
            case 0 if depth < 3:
                return self.message(scope, depth + 1)
            case 1:
                return self.enum(scope)
            case 2:
                fields = [self.field(scope, depth, "", next(numbers)) for _ in range(random.randint(1, 3))]
                return f"oneof {self.name('choice_{}')} {{\n{statements('Oneof')}{' '.join(fields)} }}"
            case 3 | 4:
                name = self.name("by_key_{}", "index{}")
                return f"map<{random.choice(KEYS)}, {self.type(is_in_map=True)}> {name} = {next(numbers)}{bracketed(options('Field'))};"
            case 5:
                return self.extension(scope, depth)
        label = random.choice(["optional", "repeated", "required" if self.is_proto2 else ""])
        return self.field(scope, depth, label, next(numbers))

    def type(self, is_in_map=False):
        # The enum of a map must start with 0.
        enums = [] if is_in_map and self.is_proto2 else list(self.enums)
        return random.choice(random.choice([SCALARS, SCALARS, self.messages, enums or SCALARS]))

    def field(self, scope, depth, label, number, is_extension=False):
        items = options("Field")
        if self.is_proto2 and depth < 3 and chance(0.1):
            name = self.name("Group{}")
            return f"{label} group {name} = {number}{bracketed(items)} {self.body(f'{scope}.{name}', depth + 1)}"

        # A required message could contain itself.
        kind = random.choice(SCALARS) if label == "required" else self.type()
        if label == "repeated" and kind not in [*self.messages, "string", "bytes"] and chance(0.5):
            items.append(f"packed = {literal('bool')}")
        if self.is_proto2 and label != "repeated" and kind not in self.messages and chance(0.4):
            items.append(f"default = {random.choice(self.enums[kind]) if kind in self.enums else literal(kind)}")
        if not is_extension and chance(0.1):
            items.append(f'json_name = "{self.name("custom {}")}"')
        name = self.name("field_{}", "someField{}", "a_b__c{}", "_hidden{}")
        return f"{label} {kind} {name} = {number}{bracketed(items)};"

    def extension(self, scope, depth):
        if not self.extendable:
            return ""
        self.count += 1
        extendee = random.choice(self.extendable)
        field = self.field(scope, depth, random.choice(["optional", "repeated"]), 100 + self.count, is_extension=True)
        return f"extend {extendee} {{ {field} }}"

    def service(self):
        def argument():
            return f"({random.choice(['', 'stream '])}{random.choice(self.messages)})"

        methods = [f"rpc {self.name('Call{}')}{argument()} returns {argument()} {{ {statements('Method')} }}" for _ in range(2)]
        return f"service {self.name('Service{}')} {{\n{statements('Service')}{' '.join(methods)}\n}}"


def fill(message, depth):
    """Gives random values to the fields of a message."""
    descriptor = message.DESCRIPTOR
    message.SetInParent()
    match descriptor.full_name.removeprefix("google.protobuf."):
        case "Timestamp":
            message.FromNanoseconds(random.randint(-(10**9), 10**11) * 10 ** random.choice([0, 3, 6, 9]))
        case "Duration":
            message.FromNanoseconds(random.randint(-(10**9), 10**9) * 10 ** random.choice([0, 3, 6, 9]))
        case "Struct":
            message.update({"a": [1.5, None, {"b": True}, []], scalar("string"): scalar("string")})
        case "Value":
            json_format.ParseDict(random.choice([None, 0, "", False, {}, [], {"a": [2.5]}]), message)
        case "Any":
            name = random.choice(["common.Note", "google.protobuf.Duration", "google.protobuf.Value"])
            content = message_factory.GetMessageClass(descriptor.file.pool.FindMessageTypeByName(name))()
            fill(content, depth + 1)
            message.Pack(content)
        case _:
            for field in [*descriptor.fields, *descriptor.file.pool.FindAllExtensions(descriptor)]:
                if field.is_required or (depth < 4 and chance(0.6)):
                    fill_field(message, field, depth)


def simple_value(field):
    return random.choice(field.enum_type.values).number if field.enum_type else scalar(TYPE_NAMES[field.type])


def fill_field(message, field, depth):
    current = message.Extensions[field] if field.is_extension else getattr(message, field.name)
    if field.message_type and field.message_type.GetOptions().map_entry:
        key, value = field.message_type.fields
        for _ in range(random.randrange(3)):
            if value.message_type:
                entry = current[simple_value(key)]
                entry.Clear()
                fill(entry, depth + 1)
            else:
                current[simple_value(key)] = simple_value(value)
    elif field.is_repeated:
        for _ in range(random.randrange(3)):
            if field.message_type:
                fill(current.add(), depth + 1)
            else:
                current.append(simple_value(field))
    elif field.message_type:
        fill(current, depth + 1)
    elif field.is_extension:
        message.Extensions[field] = simple_value(field)
    else:
        setattr(message, field.name, simple_value(field))


def positions(messages, scope, prefix):
    """Yields the full name and the indexes of each message, counted as confluent-kafka does."""
    for index, message in enumerate(messages):
        name = f"{scope}.{message.name}".lstrip(".")
        if not message.options.map_entry:
            yield name, [*prefix, index]
            yield from positions(message.nested_type, name, [*prefix, index])


def record(pool, name, indexes):
    message_class = message_factory.GetMessageClass(pool.FindMessageTypeByName(name))
    while True:
        # Two records in a row are one record, in which their fields are merged.
        payload = b""
        for _ in range(random.choice([1, 1, 2])):
            message = message_class()
            fill(message, 0)
            payload += message.SerializeToString()

        message = message_class.FromString(payload)
        try:
            value = json_format.MessageToDict(
                message, preserving_proto_field_name=True, always_print_fields_with_no_presence=True, descriptor_pool=pool
            )
        except (ValueError, json_format.Error):
            # Merging has given a Duration two different signs.
            continue
        return {
            "message": name,
            "indexes": indexes,
            "payload": encoded(payload),
            "value": value,
            "standard_json": json_format.MessageToJson(message, indent=None, descriptor_pool=pool),
        }


def encoded(data):
    return base64.b64encode(data).decode()


def compile_file(directory, text):
    (directory / "case.proto").write_text(text)
    includes = [f"-I{directory}", f"-I{resources.files('grpc_tools') / '_proto'}"]
    output = directory / "case.pb"

    # protoc warns about every unused import, so its output is shown only if it fails.
    with open(directory / "protoc.log", "w") as log:
        stderr = os.dup(2)
        os.dup2(log.fileno(), 2)
        status = protoc.main(["protoc", *includes, "--include_imports", f"-o{output}", "case.proto"])
        os.dup2(stderr, 2)
        os.close(stderr)
    if status != 0:
        sys.exit(f"{text}\n{(directory / 'protoc.log').read_text()}")
    return descriptor_pb2.FileDescriptorSet.FromString(output.read_bytes()).file


def remove_default_json_names(messages):
    """Generated Python code leaves them out of its descriptors."""
    for message in messages:
        remove_default_json_names(message.nested_type)
        for field in [*message.field, *message.extension]:
            if not field.json_name.startswith("custom"):
                field.ClearField("json_name")


def case(directory):
    text = RandomFile().text()
    files = compile_file(directory, text)
    pool = descriptor_pool.DescriptorPool()
    for file in files:
        pool.Add(file)

    file = files[-1]
    common = next(file for file in files if file.name == "common.proto")
    if chance(0.5):
        remove_default_json_names(file.message_type)
    messages = list(positions(file.message_type, file.package, []))
    return {
        "text": text,
        "descriptor": encoded(file.SerializeToString()),
        "common": random.choice([COMMON, encoded(common.SerializeToString())]),
        "records": [record(pool, *random.choice(messages)) for _ in range(RECORDS_PER_FILE)],
    }


def main():
    random.seed(sys.argv[2] if len(sys.argv) > 2 else "1")
    target = Path(sys.argv[1])
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as directory, open(target / "protobuf.jsonl", "w") as output:
        (Path(directory) / "common.proto").write_text(COMMON)
        for _ in range(FILES):
            print(json.dumps(case(Path(directory))), file=output)


if __name__ == "__main__":
    main()
