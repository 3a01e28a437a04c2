# shellcheck shell=bash
# Lets one machine stand in for node1 to node5 under systemd. `ssh` runs its command here, with that node's own files in
# place of /etc/quorate.toml and /var/lib/quorate, and `systemctl` starts or stops the node. Whenever a node starts, it
# also gets the settings in cluster.toml, which a page can replace.

declare -A pids
echo 'controllers = ["1@node1:7071", "2@node2:7071", "3@node3:7071"]' >cluster.toml
export QUORATE_BOOTSTRAP=node1:7070,node2:7070,node3:7070

ssh() {
    local host=$1
    shift
    if [ "$1" = sudo ]; then shift 3; fi
    set -- "${@//\/etc\/quorate.toml/$host.toml}"
    "${@//\/var\/lib\/quorate/$host}"
}

systemctl() {
    if [ "$1" != start ]; then
        kill "${pids[$host]}"
        wait "${pids[$host]}"
    fi
    if [ "$1" = stop ]; then return; fi

    cat - cluster.toml >"$host.toml" <<END
node-id = ${host#node}
data-dir = "$host"
listen = "$host:7070"
internal-listen = "$host:7071"
shutdown-timeout = "500ms"
END
    quorate server --config "$host.toml" >>"$host.log" 2>&1 &
    pids[$host]=$!
}

# wait_for_nodes ID...
wait_for_nodes() {
    local id
    for id in "$@"; do eventually quorate healthcheck --bootstrap "node$id:7070"; done
}

# start_cluster ID...: starts these nodes, and waits until they are ready.
start_cluster() {
    local id
    for id in "$@"; do systemctl_on "$id" start; done
    wait_for_nodes "$@"
}

# systemctl_on ID ACTION
systemctl_on() {
    host=node$1 systemctl "$2"
}

# kill_nodes ID...
kill_nodes() {
    local id
    for id in "$@"; do
        kill -KILL "${pids[node$id]}"
        wait "${pids[node$id]}" || true
    done
}
