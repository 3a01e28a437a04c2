#!/usr/bin/env python3
"""Prints the license notices of the third-party crates in the `quorate` binary, including the code that they bundle.

`.ci/release` runs this in the root directory of the repository. The argument is the binary's target triple, by default
that of this machine. It fails if a crate declares no license, if its license is not known to allow distribution with
Quorate, or if the text of the license cannot be found.
"""

import json
import re
import subprocess
import sys
import tomllib
from pathlib import Path

POLICY = Path(".cargo/deny.toml")
ACCEPTED_LICENSES = set(tomllib.loads(POLICY.read_text())["licenses"]["allow"])
LICENSE_FILE = re.compile(r"(^|/)((un)?licen[cs]e|copying|copyright|notice)", re.IGNORECASE)
# License files that do not apply to the binary.
IGNORED_FILES = {
    # Only liblz4/lib is compiled. The programs, tests and examples around it have other licenses.
    "lz4-sys": re.compile(r"liblz4/(?!lib/)"),
    # Zstandard offers a choice between its BSD license and the GPL. Quorate uses the former.
    "zstd-sys": re.compile(r"zstd/COPYING"),
}
# Crates that are published without the license file of their repository, and a crate of the same author under the same license.
BORROWED_LICENSES = {"uuid-simd": "outref", "vsimd": "outref"}

INTRODUCTION = """\
Third-party notices for Quorate

The quorate executable contains the Rust crates below, and the libraries that
they bundle. Their source code is unmodified, and is available from crates.io
under the names and versions shown. RUST-LIBRARY-NOTICES.html covers the Rust
standard library.

It also contains the Protobuf declarations of google/type (Copyright Google
LLC) and of confluent (Copyright Confluent Inc.), under the Apache License 2.0.

The numbers in brackets refer to the license texts that follow the list.
"""


def cargo(*arguments):
    return subprocess.run(["cargo", *arguments, "--locked"], check=True, stdout=subprocess.PIPE, text=True).stdout


def linked_crates(target):
    """Returns the metadata of the third-party crates in the binary, without build tools and procedural macros."""
    # `cargo metadata` alone would also list the dependencies of features that only tests enable.
    selection = ["--package", "quorate", "--target", target, "--edges", "normal,no-proc-macro"]
    tree = cargo("tree", *selection, "--prefix", "none", "--color", "never")
    linked = {tuple(line.split()[:2]) for line in tree.splitlines()}

    metadata = json.loads(cargo("metadata", "--format-version", "1", "--filter-platform", target))
    crates = {(crate["name"], "v" + crate["version"]): crate for crate in metadata["packages"]}
    return [crates[key] for key in sorted(linked) if crates[key]["id"] not in metadata["workspace_members"]]


def is_satisfied(expression, licenses):
    """Returns whether complying with these licenses is enough for an SPDX expression. Old crates write OR as a slash."""
    operators = {"AND": "and", "OR": "or", "/": "or", "(": "(", ")": ")"}
    tokens = re.findall(r"[()/]|[\w.+-]+(?: WITH [\w.-]+)?", expression)
    # The evaluated text consists only of the operators above, True and False.
    return eval(" ".join(operators.get(token, str(token.removesuffix("+") in licenses)) for token in tokens))


def license_files(crate):
    """Returns the license texts in a crate's source, by path."""
    root = Path(crate["manifest_path"]).parent
    ignored = IGNORED_FILES.get(crate["name"])
    texts = {}
    for file in sorted(root.rglob("*")):
        path = file.relative_to(root).as_posix()
        if ignored and ignored.match(path):
            continue
        if LICENSE_FILE.search(path) and file.is_file() and file.suffix != ".rs":
            texts[path] = file.read_text(encoding="utf-8")
    return texts


def license_texts(crate, crates):
    """Returns the license texts that apply to a crate, by a description of their origin."""
    if texts := license_files(crate):
        return texts

    # Some projects keep one license file for several crates, and do not publish it with each of them.
    for sibling in crates:
        is_same_project = crate["repository"] and sibling["repository"] == crate["repository"]
        if is_same_project and sibling["license"] == crate["license"] and (texts := license_files(sibling)):
            return {f"{path} of {sibling['name']}, from the same repository": text for path, text in texts.items()}

    for other in crates:
        if other["name"] == BORROWED_LICENSES.get(crate["name"]) and other["license"] == crate["license"]:
            return {f"{path} of {other['name']}, by the same author": text for path, text in license_files(other).items()}

    # Unlike the MIT and BSD licenses, this one names no copyright holder, so every copy of it is the same.
    if is_satisfied(crate["license"], {"Apache-2.0"}):
        return {"The crate has no license file, and is used under Apache-2.0": Path("LICENSE").read_text()}
    sys.exit(f"{crate['name']} {crate['version']} has no license file: use a version that has one, or another crate")


def main():
    host = re.search(r"^host: (.*)$", cargo("--version", "--verbose"), re.MULTILINE)[1]
    crates = linked_crates(sys.argv[1] if len(sys.argv) > 1 else host)
    numbers = {}
    print(INTRODUCTION)
    for crate in crates:
        name = f"{crate['name']} {crate['version']}"
        if not crate["license"]:
            sys.exit(f"{name} declares no license, so it cannot be distributed")
        if not is_satisfied(crate["license"], ACCEPTED_LICENSES):
            sys.exit(f"{name} has the license {crate['license']}: review it, and then add it to {POLICY}")

        print(f"{name} ({crate['license']})")
        for origin, text in license_texts(crate, crates).items():
            number = numbers.setdefault(text.strip("\n"), len(numbers) + 1)
            print(f"    [{number}] {origin}")

    for text, number in numbers.items():
        print(f"\n{f' [{number}] ':=^79}\n\n{text}")


if __name__ == "__main__":
    main()
