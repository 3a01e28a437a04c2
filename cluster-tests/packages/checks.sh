#!/usr/bin/env bash
# The checks that `.ci/packages` runs inside its containers. The argument names one of the functions below.
#
# The working directory holds the files of the release, and $VERSION is their version. /test has a copy of the
# repository, the commands of deploy/manual/install.md, and the clients that the examples use.
# Not in /tmp, which systemd empties while it starts.
SCRATCH=$(mktemp --directory --tmpdir=/var/tmp)
source "$(dirname "$0")/../docs/session.sh"
export DEBIAN_FRONTEND=noninteractive

sudo() {
    "$@"
}

# Unlike `!`, this ends the script if the command succeeds.
not() {
    if "$@" >/dev/null 2>&1; then
        echo "succeeded unexpectedly: $*"
        return 1
    fi
}

# fails_with TEXT COMMAND...
fails_with() {
    not "${@:2}"
    [[ $("${@:2}" 2>&1) = *"$1"* ]]
}

has_notices() {
    grep --quiet '^zstd-sys ' "$1/THIRD-PARTY-NOTICES"
    test -s "$1/RUST-LIBRARY-NOTICES.html"
}

is_the_released_binary() {
    [ "$(command -v quorate)" = "$1" ]
    [ "$(quorate --version)" = "quorate $VERSION" ]
    tar --extract --to-stdout --wildcards --file quorate-*-linux-"$(uname -m)".tar.gz '*/bin/quorate' | cmp - "$1"
}

node_has_the_record() {
    quorate healthcheck --wait --timeout 60s
    prints hello quorate consume orders --from beginning --exit-at-end
}

service_pid() {
    systemctl show --value --property MainPID quorate
}

node_stores_a_record() {
    quorate healthcheck --wait --timeout 60s
    quorate topic create orders
    echo hello | quorate produce orders
    node_has_the_record
}

local_cluster_runs() {
    start_dev
    node_stores_a_record
    stop_dev
}

image_is_complete() {
    is_the_released_binary /usr/local/bin/quorate
    has_notices /usr/share/doc/quorate
    test -s /etc/ssl/certs/ca-certificates.crt
    [ "$(id --user)" = 10001 ]
}

archive_installs() {
    source /test/documented/archive
    is_the_released_binary /usr/local/bin/quorate
    has_notices /usr/local/share/doc/quorate
    cmp /usr/local/share/doc/quorate/LICENSE /test/repository/LICENSE
    cmp /usr/local/share/doc/quorate/quorate.service /test/repository/deploy/quorate.service
    test -s /usr/local/share/man/man1/quorate.1
    test -s /usr/local/share/bash-completion/completions/quorate
}

script_installs() {
    export HOME=$SCRATCH
    mkdir "$HOME/.local" "$HOME/data"
    ln --symbolic ../data "$HOME/.local/share"
    umask 077
    source /test/documented/script
    [ "$(stat --format %a "$HOME/.local/bin")" = 755 ]
    PATH=$HOME/.local/bin:$PATH is_the_released_binary "$HOME/.local/bin/quorate"
    has_notices "$HOME/.local/share/doc/quorate"
    [ "$(ls --almost-all "$HOME/.local" | xargs)" = "bin share" ]
}

# The second installation replaces an executable that is running.
script_downloads() {
    local url=http://127.0.0.1:8000 prefix="$SCRATCH/a prefix"
    python -m http.server --bind 127.0.0.1 8000 &
    eventually curl --fail --head "$url/install.sh"
    PATH=$prefix/bin:$PATH

    curl --fail "$url/install.sh" | sh -s "$url/" "$prefix"
    start_dev --nodes 1
    sh install.sh "$url" "$prefix"
    is_the_released_binary "$prefix/bin/quorate"
    stop_dev

    fails_with "cannot get $url/missing/SHA256SUMS" sh install.sh "$url/missing" "$prefix"
    kill %python
}

# The appended byte leaves an archive that tar can still unpack.
script_rejects_a_corrupt_archive() {
    cp SHA256SUMS quorate-*-linux-x86_64.tar.gz "$SCRATCH"
    truncate --size +1 "$SCRATCH"/*.tar.gz
    fails_with "does not match its checksum" sh install.sh "$SCRATCH" "$SCRATCH/prefix"
    find "$SCRATCH/prefix" -type f | diff /dev/null -
}

wheel_passes_the_examples() {
    not command -v cargo
    not command -v quorate
    PATH=/test/wheel-python/bin:$PATH PIP_NO_INDEX=1 PIP_FIND_LINKS=/test/wheels \
        sh /test/repository/cluster-tests/packages/wheel.sh "$SCRATCH"
    PATH=$SCRATCH/venv/bin:$PATH is_the_released_binary "$SCRATCH/venv/bin/quorate"
    has_notices "$SCRATCH"/venv/lib/*/site-packages/pytest_quorate-*.dist-info/licenses
}

package_installs() {
    not command -v cc
    not command -v cargo
    source /test/documented/debian

    is_the_released_binary /usr/bin/quorate
    has_notices /usr/share/doc/quorate
    [ "$(dpkg-query --show --showformat '${Version}' quorate)" = "${VERSION//-/\~}" ]
    dpkg --verify quorate | diff /dev/null -
    id quorate
}

systemd_is_running() {
    eventually systemctl is-active basic.target
}

man_pages_open() {
    prints "A replicated log" man quorate
    prints "--partitions" man quorate-topic-create
}

# Each shell must find the script by itself.
shells_complete() {
    prints topic bash -c 'source /usr/share/bash-completion/bash_completion
        _completion_loader quorate
        COMP_WORDS=(quorate topi) COMP_CWORD=1 COMP_TYPE=9
        [[ $(complete -p quorate) =~ -F\ ([^ ]+) ]] && ${BASH_REMATCH[1]} quorate topi quorate && echo "${COMPREPLY[@]}"'
    prints topic fish --command 'complete --do-complete "quorate topi"'
    prints _quorate zsh -c 'autoload compinit && compinit -D && echo $_comps[quorate]'
}

# run.py replaces the README's `cargo run` with the binary under test, and takes the list of files from Git.
readme_tour_runs() {
    cp --recursive /test/repository "$SCRATCH"
    cd "$SCRATCH/repository"
    git init --quiet
    mount -t tmpfs tmpfs /mnt
    TMPDIR=/mnt BINARY_UNDER_TEST=/usr/bin/quorate DOCS_TOOLS=/test PYTHON=/usr/bin/python PYTHONPATH=/test/python \
        python cluster-tests/docs/run.py README.md deploy/manual/tour.md
}

service_waits_for_settings() {
    # systemd-analyze succeeds even if it complains about a line, so it must print nothing.
    systemd-analyze verify quorate.service 2>&1 | diff /dev/null -
    not systemctl is-enabled quorate
    [ "$(systemctl show --value --property ExecMainStartTimestampMonotonic quorate)" = 0 ]

    # Started anyway, the node explains what is missing, and systemd does not try again.
    systemctl start quorate
    eventually systemctl is-failed quorate
    [ "$(systemctl show --value --property NRestarts quorate)" = 0 ]
    eventually prints "node-id: must be set" journalctl --unit quorate
}

service_starts() {
    sed --in-place --regexp-extended 's/^#([a-z])/\1/; s/, "[23]@[^"]*"//g; s/node1/localhost/' /etc/quorate.toml
    source /test/documented/service
    quorate healthcheck --wait --timeout 60s
    [ "$(stat --format %U "/proc/$(service_pid)")" = quorate ]
}

upgrade_keeps_the_node_running() {
    local pid
    pid=$(service_pid)
    cp /etc/quorate.toml "$SCRATCH"

    prints "still runs the previous version" dpkg --install quorate_*_amd64.deb
    [ "$(service_pid)" = "$pid" ]
    cmp /etc/quorate.toml "$SCRATCH/quorate.toml"
    systemctl is-enabled quorate

    systemctl restart quorate
    node_has_the_record
}

removal_stops_the_node() {
    apt-get remove --yes quorate
    not systemctl is-active quorate
    not test -e /usr/bin/quorate
    grep '^node-id = 1' /etc/quorate.toml
}

purge_removes_every_file() {
    apt-get purge --yes quorate
    find /etc /usr -name '*quorate*' | diff /dev/null -
}

purge_keeps_the_data() {
    [ "$(stat --format %U /var/lib/quorate)" = quorate ]
    package_installs
    service_starts
    node_has_the_record
}

# The output is shown only if the check fails.
exec 3>&1 >"$SCRATCH/output" 2>&1
trap '[ $? = 0 ] || cat "$SCRATCH/output" >&3' EXIT
"$1"
