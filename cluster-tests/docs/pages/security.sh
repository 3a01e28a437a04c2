# shellcheck shell=bash
# For deploy/manual/security.md, and the pages that continue with its cluster.

# start_secure_nodes ID...: starts a cluster of these nodes. Node 1 must already have its certificate.
start_secure_nodes() {
    local id data controllers=
    for id in "$@"; do controllers+=,$id@node$id:7071; done

    for id in "$@"; do
        data=/var/lib/quorate
        if [ "$id" != 1 ]; then
            data=$PWD/data$id
            mkdir "$data"
            cp -R "certs/node$id" "$data/tls"
        fi
        quorate server --node-id "$id" --data-dir "$data" --controllers "${controllers#,}" \
            --listen "node$id:7070" --internal-listen "node$id:7071" \
            --advertise "node$id:7070" --internal-advertise "node$id:7071" >"node$id.log" 2>&1 &
    done
    for id in "$@"; do eventually quorate healthcheck --bootstrap "node$id:7070"; done
}

start_one_secure_node() {
    quorate cert create certs --node node1,10.0.0.1 --node node2,10.0.0.2 --node node3,10.0.0.3 --admin root
    mkdir -p /var/lib/quorate
    cp -R certs/node1 /var/lib/quorate/tls
    start_secure_nodes 1
    export QUORATE_BOOTSTRAP=node1:7070 QUORATE_TLS_DIR=$PWD/certs/root
    quorate topic create orders
}
