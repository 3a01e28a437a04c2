"""The names of the HTTP API, from the OpenAPI document that a node serves.

References are resolved, because the names of the document's components are not part of the API."""

from collections.abc import Iterator
from typing import Any

PROBLEM = "application/problem+json"


def names(document: Any) -> set[str]:
    document = _resolve(document, document)
    lines = {f"security {scheme['scheme']}" for scheme in document["components"]["securitySchemes"].values()}
    for path, operations in document["paths"].items():
        for method, operation in operations.items():
            lines.update(_operation_lines(f"{method.upper()} {path}", operation))
    return lines


def _resolve(value: Any, document: Any) -> Any:
    if isinstance(value, list):
        return [_resolve(element, document) for element in value]
    if not isinstance(value, dict):
        return value
    if "$ref" in value:
        _, _, kind, name = value["$ref"].split("/")
        return _resolve(document["components"][kind][name], document)
    return {key: _resolve(member, document) for key, member in value.items()}


def _operation_lines(route: str, operation: Any) -> Iterator[str]:
    yield f"{route} operation {operation['operationId']}"
    for parameter in operation.get("parameters", []):
        yield from _schema_lines(f"{route} {parameter['in']} {parameter['name']}", parameter["schema"])
    for media_type, content in operation.get("requestBody", {}).get("content", {}).items():
        yield from _schema_lines(f"{route} request {media_type} .", content["schema"])

    for status, response in operation["responses"].items():
        yield f"{route} {status}"
        for header in response.get("headers", {}):
            yield f"{route} {status} header {header}"
        for media_type, content in response.get("content", {}).items():
            # All errors have the same fields, which are listed only once.
            source = "error" if media_type == PROBLEM else f"{route} {status}"
            yield from _schema_lines(f"{source} {media_type} .", content["schema"])


def _schema_lines(path: str, schema: Any) -> Iterator[str]:
    types = schema.get("type", [])
    type_names = {types} if isinstance(types, str) else set(types) - {"null"}
    for type_name in type_names or {"null"}:
        yield f"{path} {type_name}"
    for value in schema.get("enum", []):
        yield f"{path} = {value}"

    for name, member in schema.get("properties", {}).items():
        yield from _schema_lines(f"{path.removesuffix('.')}.{name}", member)
    if "items" in schema:
        yield from _schema_lines(f"{path}[]", schema["items"])
    for keyword in ("allOf", "anyOf", "oneOf"):
        for part in schema.get(keyword, []):
            yield from _schema_lines(path, part)
