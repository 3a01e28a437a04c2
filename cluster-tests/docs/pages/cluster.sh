# shellcheck shell=bash
# For deploy/manual/cluster.md. One machine stands in for three, so each node needs its own address and data directory.

# Leaves the variables of node 1 set, which the page then starts.
start_other_nodes() {
    local id
    for id in 2 3 1; do
        export QUORATE_DATA_DIR=data$id QUORATE_LISTEN=node$id:7070 QUORATE_INTERNAL_LISTEN=node$id:7071
        sed "/^controllers/!s/\(= \|node\)1/\1$id/" quorate.toml >"node$id.toml"
        if [ "$id" != 1 ]; then quorate server --config "node$id.toml" >"node$id.log" 2>&1 & fi
    done
}

wait_for_all_nodes() {
    local id
    unset QUORATE_DATA_DIR QUORATE_LISTEN QUORATE_INTERNAL_LISTEN
    for id in 1 2 3; do eventually quorate healthcheck --bootstrap "node$id:7070"; done
}

# unit KEY: prints a value from the installed unit.
unit() {
    sed -n "s/^$1=-\?//p" /etc/systemd/system/quorate.service
}

imitate_systemd() {
    stop_background
    install "$BINARY_UNDER_TEST" /usr/local/bin/quorate
    mv data1 /var/lib/quorate
    mkdir -p /etc/default
    printf 'QUORATE_LISTEN=node1:7070\nQUORATE_INTERNAL_LISTEN=node1:7071\nQUORATE_RACK=\n' >/etc/default/quorate
    userdel quorate 2>/dev/null || true
}

# systemd does not run here, so `sudo systemctl` starts the unit's ExecStart as its user, with its variables.
sudo() {
    if [ "$1" != systemctl ]; then
        "$@"
        return
    fi

    local variables command
    mapfile -t variables <"$(unit EnvironmentFile)"
    read -ra command <<<"$(unit ExecStart)"
    chown -R "$(unit User):$(unit Group)" "/var/lib/$(unit StateDirectory)"
    env -i -C / "${variables[@]}" "$(command -v setpriv)" --reuid "$(unit User)" --regid "$(unit Group)" \
        --clear-groups --no-new-privs "${command[@]}" >service.log 2>&1 &
    service=$!
}

check_the_unit() {
    # systemd-analyze succeeds even if it complains about a line, so it must print nothing.
    systemd-analyze verify /etc/systemd/system/quorate.service 2>&1 | diff /dev/null -
    eventually quorate healthcheck --bootstrap node1:7070 || {
        cat service.log
        return 1
    }
    quorate consume demo --bootstrap node1:7070 --from beginning --exit-at-end

    # The unit relies on these exit statuses: 0 after SIGTERM, and RestartPreventExitStatus for invalid settings.
    kill "$service"
    wait "$service"
    echo 'no-such-setting = 1' >>/etc/quorate.toml
    sudo systemctl start quorate
    local status=0
    wait "$service" || status=$?
    [ "$status" = "$(unit RestartPreventExitStatus)" ]
}
