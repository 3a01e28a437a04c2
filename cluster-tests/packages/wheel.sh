#!/bin/sh
# wheel.sh DIRECTORY: installs the wheel as the manual says, in a new virtual environment in this directory, and runs
# the manual's pytest examples. The working directory holds the files of a release. It runs on Linux and on macOS.
set -eu
root=$(cd "$(dirname "$0")/../.." && pwd)

block() {
    python3 -B "$root/cluster-tests/docs/markdown.py" "$root/deploy/manual/testing.md" "$1"
}

python3 -m venv "$1/venv"
commands=$(block wheel)
PATH=$1/venv/bin:$PATH sh -ec "$commands"

cd "$1"
for name in test_orders.py test_users.py test_secure.py; do
    block "my-app/tests/$name" | sed 's/^from conftest /from pytest_quorate /' >"$name"
done
# The environment is not activated, so the fixture must find the executable without the PATH.
venv/bin/pytest --strict-markers test_*.py
