"""The names of the gRPC API, as a node describes them through server reflection, and calls that need no stubs."""

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto
from google.protobuf.descriptor_pool import DescriptorPool
from google.protobuf.message_factory import GetMessageClass
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase

from cluster import DEADLINE_SECONDS

PACKAGE = "quorate.v1"
#: A node cannot list its errors, so their names come from the table that defines them.
ERROR_CODES = Path("src/types/src/errors/error_code.rs")


def _connect(address: str) -> Any:
    return grpc.insecure_channel(address, [("grpc.enable_http_proxy", 0)])


def call(address: str, method_name: str, **fields: Any) -> Any:
    """Calls a unary method, such as `Producer.Produce`."""
    with _connect(address) as channel:
        service_name, _, name = f"{PACKAGE}.{method_name}".rpartition(".")
        service = DescriptorPool(ProtoReflectionDescriptorDatabase(channel)).FindServiceByName(service_name)
        method = service.methods_by_name[name]

        request = GetMessageClass(method.input_type)(**fields).SerializeToString()
        response = channel.unary_unary(f"/{service_name}/{name}")(request, timeout=DEADLINE_SECONDS)
        return GetMessageClass(method.output_type).FromString(response)


def names(address: str) -> set[str]:
    with _connect(address) as channel:
        database = ProtoReflectionDescriptorDatabase(channel)
        pool = DescriptorPool(database)
        files = {pool.FindServiceByName(service).file for service in database.get_services()}
        files |= {dependency for file in files for dependency in file.dependencies}

    lines = {f"error {name}" for name in re.findall(r'= \(\s*"([A-Z_]+)",', ERROR_CODES.read_text())}
    for file in files:
        if file.package == PACKAGE:
            lines.update(_file_lines(FileDescriptorProto.FromString(file.serialized_pb)))
    return lines


def _file_lines(file: Any) -> Iterator[str]:
    for service in file.service:
        # Generated code is imported by the name of its file.
        yield f"service {service.name} in {file.name}"
        for method in service.method:
            request = "stream " * method.client_streaming + _short(method.input_type)
            response = "stream " * method.server_streaming + _short(method.output_type)
            yield f"method {service.name}.{method.name}({request}) returns ({response})"

    for message in file.message_type:
        yield from _message_lines(message.name, message, file.name)
    for enum in file.enum_type:
        yield from _enum_lines(enum.name, enum, file.name)


def _message_lines(name: str, message: Any, file_name: str) -> Iterator[str]:
    yield f"message {name} in {file_name}"
    for field in message.field:
        scalar = FieldDescriptorProto.Type.Name(field.type).removeprefix("TYPE_").lower()
        yield f"field {name}.{field.name} = {field.number} {_label(message, field)}{_short(field.type_name) or scalar}"

    for nested in message.nested_type:
        yield from _message_lines(f"{name}.{nested.name}", nested, file_name)
    for enum in message.enum_type:
        yield from _enum_lines(f"{name}.{enum.name}", enum, file_name)


def _label(message: Any, field: Any) -> str:
    if field.label == FieldDescriptorProto.LABEL_REPEATED:
        return "repeated "
    if field.proto3_optional:
        return "optional "
    if field.HasField("oneof_index"):
        return f"oneof({message.oneof_decl[field.oneof_index].name}) "
    return ""


def _enum_lines(name: str, enum: Any, file_name: str) -> Iterator[str]:
    yield f"enum {name} in {file_name}"
    for value in enum.value:
        yield f"value {name}.{value.name} = {value.number}"


def _short(type_name: str) -> str:
    return type_name.removeprefix(f".{PACKAGE}.")
