# shellcheck shell=bash
# For deploy/manual/standby.md. One node stands in for each cluster.

# start_site NAME HOST
start_site() {
    quorate server --node-id 1 --data-dir "$1" --listen "$2:7070" --internal-listen "$2:7071" --controllers "1@$2:7071" \
        >"$1.log" 2>&1 &
    eventually quorate healthcheck --bootstrap "$2:7070"
}

lose_west() {
    seq 1001 1100 | quorate produce orders --cluster west
    quorate link sync standby --cluster east
    kill -KILL "$west_pid"
    wait "$west_pid" || true
}

start_site east node1
start_site west node2
west_pid=$!
quorate topic create orders --partitions 3 --bootstrap node1:7070
seq 1000 | quorate produce orders --bootstrap node1:7070
