# shellcheck shell=bash
# Both versions are the binary under test. The old one supports only feature level 1.
source cluster-tests/docs/machines.sh

cp cluster.toml new.toml
echo 'test-max-level = 1' | cat new.toml - >old.toml

# The page restarts a node right after each installation, and no other node starts in between.
install() {
    cp "${1#/opt/quorate-}.toml" cluster.toml
}

install /opt/quorate-old
start_cluster 1 2 3
quorate topic create orders --partitions 3
seq 1000 | quorate produce orders
