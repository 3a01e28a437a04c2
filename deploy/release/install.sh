#!/bin/sh
# Installs a release of Quorate on Linux or macOS, after verifying its checksum.
set -eu

usage="usage: sh install.sh SOURCE [PREFIX]

SOURCE  the URL or the directory that has the files of a release
PREFIX  the directory that receives bin/quorate and share (default: ~/.local)"

fail() {
    echo "install.sh: $1" >&2
    exit 1
}

# Prints the part of an archive's name that identifies this machine's platform.
detect_platform() {
    case $(uname -sm) in
    "Linux x86_64") echo linux-x86_64 ;;
    "Linux aarch64") echo linux-aarch64 ;;
    "Darwin arm64") echo macos-arm64 ;;
    *) fail "there is no release for $(uname -sm), only for Linux on x86-64 and arm64, and macOS on arm64: build from source" ;;
    esac
}

# fetch NAME: copies a file of the release into the staging directory. On macOS, `cp` would also copy the quarantine
# attribute of a download, which keeps the executable from running.
fetch() {
    case $source in
    *://*) curl --fail --silent --show-error --location --proto-redir =https --output "$staging/$1" "$source/$1" ;;
    *) cat "$source/$1" >"$staging/$1" ;;
    esac || fail "cannot get $source/$1: check that SOURCE has the files of a release"
}

# Prints the checksum of the standard input. Older versions of macOS have only shasum.
sha256() {
    if command -v sha256sum >/dev/null; then
        sha256sum
    else
        shasum -a 256
    fi | cut -d ' ' -f 1
}

# Nothing happens before the last line calls this, so a script that was downloaded only in part does no harm.
main() {
    case $#:${1:-}:${2:-} in
    1:-h: | 1:--help:) echo "$usage" && exit ;;
    *:-*) fail "$usage" ;;
    [12]:*) ;;
    *) fail "$usage" ;;
    esac
    source=${1%/}
    prefix=${2:-$HOME/.local}
    platform=$(detect_platform)
    umask 022

    # Not in /tmp, which may forbid running programs.
    { mkdir -p "$prefix/bin" && [ -w "$prefix/bin" ] && staging=$(mktemp -d "$prefix/.quorate-install.XXXXXX"); } ||
        fail "cannot write to $prefix or its bin: choose another PREFIX, or use sudo"
    bin=$(CDPATH='' cd "$prefix/bin" && pwd)
    trap 'rm -rf "$staging"' EXIT
    trap 'exit 1' HUP INT TERM

    fetch SHA256SUMS
    entry=$(grep " quorate-[^/]*-$platform\.tar\.gz\$" "$staging/SHA256SUMS") ||
        fail "$source/SHA256SUMS lists no archive for $platform: use another release, or build from source"
    archive=${entry##* }
    fetch "$archive"
    [ "$(sha256 <"$staging/$archive")" = "${entry%% *}" ] ||
        fail "$archive does not match its checksum in SHA256SUMS, so nothing was installed: download the files again"

    tar -x -z -o -f "$staging/$archive" -C "$staging" --strip-components 1
    version=$("$staging/bin/quorate" --version) ||
        fail "the executable does not run here, so nothing was installed: see the supported platforms in the manual"

    # `cp -R` would fail if one of the directories is a symbolic link, as share/man is on some systems.
    (cd "$staging" && find share -type f) | while read -r file; do
        mkdir -p "$prefix/${file%/*}"
        mv -f "$staging/$file" "$prefix/$file"
    done

    # The rename lets a node that is running keep its executable.
    mv -f "$staging/bin/quorate" "$bin/quorate"

    echo "Installed $version as $bin/quorate"
    case :$PATH: in
    *":$bin:"*) ;;
    *) echo "Add $bin to your PATH to run it as \`quorate\`." ;;
    esac
}

main "$@"
