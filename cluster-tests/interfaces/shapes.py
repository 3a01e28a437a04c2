"""Describes JSON values as lines of the form `PATH TYPE`, such as `.partitions[].leader number`.

The type `null` means that the type is unknown. It is also the type of the elements of an empty array."""

from collections.abc import Iterator
from typing import Any

#: Objects whose keys are data. Their keys all become `*`.
MAPS = ("topic_config", ".config", "cluster set .", "debug bundle .missing", "queue create .settings")
#: Values whose whole structure is data.
OPAQUE = (".key_json", ".value_json")
TYPES = {dict: "object", list: "array", str: "string", int: "number", float: "number", bool: "boolean"}


def shape(source: str, value: Any) -> set[str]:
    """Returns the lines of a value. Each begins with `source`, which is a command or a route."""
    return set(_lines(f"{source} .", value))


def _lines(path: str, value: Any) -> Iterator[str]:
    if value is None or path.endswith(OPAQUE):
        yield f"{path} null"
        return

    yield f"{path} {TYPES[type(value)]}"
    if isinstance(value, list):
        for element in value or [None]:
            yield from _lines(f"{path}[]", element)
    elif isinstance(value, dict):
        for key, member in value.items():
            yield from _lines(f"{path.removesuffix('.')}.{'*' if path.endswith(MAPS) else key}", member)


def missing(released: set[str], lines: set[str]) -> set[str]:
    """Returns the released lines that `lines` lacks. A path whose type is unknown on either side only has to exist.

    The keys of an object are not required if it is null."""
    types: dict[str, set[str]] = {}
    for line in lines:
        path, _, type_name = line.rpartition(" ")
        types.setdefault(path, set()).add(type_name)

    nulls = {path for path in types if types[path] == {"null"}}
    below_nulls = tuple(path + step for path in nulls if not path.endswith("[]") for step in (".", "[]"))

    def is_present(line: str) -> bool:
        path, _, type_name = line.rpartition(" ")
        return path in nulls or path.startswith(below_nulls) or (type_name == "null" and path in types)

    return {line for line in released - lines if not is_present(line)}


def worth_recording(lines: set[str]) -> set[str]:
    """Leaves out the lines with an unknown type that other lines imply."""
    typed_paths = {line.rpartition(" ")[0] for line in lines if not line.endswith(" null")}
    return {line for line in lines if not line.endswith("[] null")} - {f"{path} null" for path in typed_paths}
