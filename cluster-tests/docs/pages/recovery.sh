# shellcheck shell=bash
# For deploy/manual/recovery.md, which defines `recover_on`.

# shellcheck source=cluster-tests/docs/machines.sh
source cluster-tests/docs/machines.sh

lose_two_controllers() {
    start_cluster 1 2 3 4 5
    export QUORATE_BOOTSTRAP=node3:7070,node4:7070,node5:7070
    quorate topic create orders --partitions 5 --replication-factor 3
    seq 1000 | quorate produce orders
    kill_nodes 1 2
}

last_entry_on() {
    recover_on "$1" --output json | jq .last_index
}

# The page continues on node 3, even if another node has received an entry that node 3 has missed.
make_node3_the_newest() {
    local node
    for node in node4 node5; do
        if (($(last_entry_on $node) > $(last_entry_on node3))); then rm -r $node/metadata; fi
    done
}

# The backup is from before the other nodes joined, so it still has the lost nodes and their replicas.
lose_all_metadata() {
    local id
    for id in 3 4 5; do systemctl_on $id stop; done
    rm -r node[345]/metadata
    mv metadata.backup node3/
}

lost_nodes_are_removed() {
    quorate broker list | awk 'NR > 1 { print $1 }' | diff - <(seq 3 5)
}

join_the_other_nodes() {
    local id
    start_cluster 3
    for id in 4 5; do
        recover_on node$id --join node3:7071
        systemctl_on $id start
    done

    eventually has_records orders 1000
    wait_for_nodes 3 4 5
    eventually lost_nodes_are_removed
}

# Node 5 has the first 20 records of `events`, and only node 4 has the rest.
lose_the_last_in_sync_replica() {
    quorate topic create events --partitions 1 --replication-factor 2 --config min.insync.replicas=1
    quorate partition reassign events --to 4,5 --wait
    seq 20 | quorate produce events
    kill_nodes 5
    seq 21 50 | quorate produce events
    kill_nodes 4
    systemctl_on 5 start
    eventually prints "node 5 becomes" quorate partition recover events-0
}
