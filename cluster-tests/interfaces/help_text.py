"""The commands, aliases, flags, environment variables and possible values that the help lists."""

import re
import subprocess
from collections.abc import Iterator

from cluster import BINARY, DEADLINE_SECONDS

#: The help has these values only in its prose, so they count if the command accepts them.
VALUES_IN_PROSE = {
    "quorate": {"--output": "text json"},
    "quorate consume": {"--from": "beginning end", "--isolation": "committed uncommitted"},
    "quorate produce": {
        "--acks": "all 1 0",
        "--compression": "none lz4 zstd snappy gzip",
        "--input-format": "text json",
    },
    "quorate schema alter": {
        "--compatibility": "none backward forward full backward_transitive forward_transitive full_transitive",
        "--mode": "readwrite readonly import",
    },
    "quorate schema register": {"--type": "avro protobuf json"},
}


def names() -> set[str]:
    return set(_command_lines("quorate"))


def _help(command: str, *flags: str) -> str:
    """Returns the command's help, or nothing if it refuses the flags."""
    arguments = [BINARY, *command.split()[1:], *flags, "--help"]
    result = subprocess.run(arguments, capture_output=True, text=True, timeout=DEADLINE_SECONDS, check=False)
    return result.stdout


def _command_lines(command: str) -> Iterator[str]:
    text = _help(command)
    yield command
    if re.search(r"^Usage: .*<COMMAND>", text, re.MULTILINE) is None:
        yield f"{command} needs no subcommand"
    for variable in re.findall(r"\bQUORATE_[A-Z_]+", text):
        yield f"{command} variable {variable}"

    for heading, body in re.findall(r"^(\S.*):\n((?:(?: .*)?\n)+)", text, re.MULTILINE):
        # An entry begins at the left margin, or after the column of short flags.
        for entry in re.split(r"^(?:  (?=\S)| {6}(?=--))", body, flags=re.MULTILINE)[1:]:
            if heading == "Commands":
                yield from _subcommand_lines(command, entry)
            elif heading == "Arguments":
                yield from (f"{command} {entry.split()[0]} = {value}" for value in _possible_values(entry))
            elif entry.startswith("-") and not heading.startswith("Example"):
                yield from _flag_lines(command, entry)

    for flag, values in VALUES_IN_PROSE.get(command, {}).items():
        yield from (f"{command} {flag} = {value}" for value in values.split() if _help(command, f"{flag}={value}"))


def _subcommand_lines(parent: str, entry: str) -> Iterator[str]:
    name = entry.split()[0]
    if name != "help":
        yield from (f"{parent} {name} alias {alias}" for alias in _bracketed("alias(?:es)?", entry))
        yield from _command_lines(f"{parent} {name}")


def _flag_lines(command: str, entry: str) -> Iterator[str]:
    if match := re.match(r"(?:(-\w), )?(--[\w-]+)", entry):
        short, flag = match.groups()
        yield f"{command} {flag}"
        for alias in filter(None, [short, *_bracketed("alias(?:es)?", entry)]):
            yield f"{command} {flag} alias {alias}"
        for value in _possible_values(entry):
            yield f"{command} {flag} = {value}"


def _possible_values(entry: str) -> list[str]:
    """Values with descriptions have one line each, and the others are in brackets."""
    _, _, lines = entry.partition("Possible values:")
    return re.findall(r"^ +- ([\w-]+)", lines, re.MULTILINE) + _bracketed("possible values", entry)


def _bracketed(label: str, entry: str) -> list[str]:
    match = re.search(rf"\[{label}: (.*?)\]", " ".join(entry.split()))
    return match[1].split(", ") if match else []
