"""Compares the names of the binary under test with the released ones, or adds them to the lists. See .ci/interfaces."""

import re
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import help_text
import metrics
import scenarios
import shapes
from cluster import observed

DIRECTORY = Path("cluster-tests/golden/interfaces")
#: A line can never be removed, so only those are recorded that this many runs agree on.
RECORDING_RUNS = 5


def observe_help() -> None:
    observed["commands"].update(help_text.names())


def observe_all() -> list[str]:
    """Runs the scenarios, which mostly wait, at the same time. Returns their failures."""
    with ThreadPoolExecutor(len(scenarios.ALL) + 1) as executor:
        futures = [executor.submit(step) for step in (*scenarios.ALL, observe_help, metrics.observe_rare)]
    errors = filter(None, (future.exception() for future in futures))
    return ["".join(traceback.format_exception(error)) for error in errors]


def commands_without_scenario() -> list[str]:
    commands = {line.removesuffix(" --output") for line in observed["commands"] if line.endswith(" --output")}
    covered = {re.split(r" [-.]", line)[0] for line in observed["json"]}
    return [
        f"`{command}` has --output json, but neither a scenario nor an exemption in scenarios.py"
        for command in sorted(commands)
        if f"{command} needs no subcommand" in observed["commands"]
        and command.split()[1] not in scenarios.EXEMPT
        and command.removeprefix("quorate ") not in covered
    ]


def missing_names() -> list[str]:
    paths = sorted(DIRECTORY.glob("*.txt"))
    return [
        f"{path}: released, but missing: {line}"
        for path in paths
        for line in sorted(shapes.missing(set(path.read_text().splitlines()), observed[path.stem]))
    ]


def verify() -> None:
    observed.clear()
    # A scenario that fails leaves many names unobserved, which says nothing about them.
    if problems := observe_all() or commands_without_scenario() + missing_names():
        sys.exit("\n".join(problems))


def record() -> None:
    runs = []
    for _ in range(RECORDING_RUNS):
        verify()
        if problems := metrics.unobserved():
            sys.exit("\n".join(problems))
        runs.append(dict(observed))

    for name in sorted(observed):
        lines = {line for run in runs for line in run[name]}
        for run in runs:
            lines -= shapes.missing(lines, run[name])

        path = DIRECTORY / f"{name}.txt"
        released = set(path.read_text().splitlines()) if path.exists() else set()
        additions = shapes.worth_recording(lines | released) - released
        path.write_text("".join(f"{line}\n" for line in sorted(released | additions)))
        print(f"{path}: {len(additions)} new lines")


def main() -> None:
    match sys.argv[1:]:
        case []:
            verify()
            print("The binary has every released name.")
        case ["record"]:
            record()
        case _:
            sys.exit("usage: .ci/interfaces [record]")


if __name__ == "__main__":
    main()
