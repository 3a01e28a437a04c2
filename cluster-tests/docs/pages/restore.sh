# shellcheck shell=bash
# For deploy/manual/restore.md.

# shellcheck source=cluster-tests/docs/machines.sh
source cluster-tests/docs/machines.sh

lose_all_disks() {
    kill_nodes 1 2 3
    rm -r node[123]
}

check_the_copy() {
    quorate server --config copy.toml >copy.log 2>&1 &
    eventually has_records payments 500 --bootstrap 127.0.0.1:8070
}

mkdir store
echo 'store = "store"' >>cluster.toml
start_cluster 1 2 3
eventually quorate topic create payments --partitions 2 --config remote.storage.enable=true
seq 500 | quorate produce payments
