"""Runs every command that has `--output json`, in a state in which its lists have elements. The same clusters supply
the names of the APIs, the settings and the metrics.

Whatever is observed here is recorded and then required forever. So if a key appears only some time after its cause,
wait for it with `observe_when`. A scalar that is sometimes null, or a list of scalars that is sometimes empty, does no
harm."""

import contextlib
import json
import shutil
import socket
import struct

import grpc_api

import metrics
import openapi
import registry
from cluster import Cluster, observed, wait_until

#: Commands that have no scenario, with the reason. Their subcommands are exempt too.
EXEMPT = {
    "bench": "the manual does not promise its output",
    "log": "the manual does not promise its output",
}
#: Settings of Kafka that are listed only for a topic that has them.
KAFKA_SETTINGS = (
    "errors.deadletterqueue.group.enable=false",
    "file.delete.delay.ms=1",
    "flush.messages=2",
    "flush.ms=1",
    "follower.replication.throttled.replicas=*",
    "index.interval.bytes=1",
    "internal.segment.bytes=1024",
    "leader.replication.throttled.replicas=*",
    "message.downconversion.enable=true",
    "message.format.version=3.0-IV1",
    "message.timestamp.difference.max.ms=1",
    "preallocate=false",
    "remote.copy.lag.bytes=1",
    "remote.copy.lag.ms=1",
    "remote.log.copy.disable=false",
    "segment.index.bytes=4",
    "segment.jitter.ms=1",
)
#: The settings for `quorate recover`. The node never starts with them.
RECOVERED_NODE = "--node-id 1 --controllers 1@127.0.0.1:1 --internal-advertise 127.0.0.1:1"


def one_node() -> None:
    with Cluster.start("--nodes 1") as cluster:
        observed["grpc"].update(grpc_api.names(cluster.address))
        observed["http"].update(openapi.names(json.loads(cluster.request("GET", "/v1/openapi.json")[1])))
        registry.observe(cluster)
        for step in (settings, topics, schemas, groups, queues, transactions, clients, object_store):
            step(cluster)
        recovery(cluster)


def settings(cluster: Cluster) -> None:
    node = cluster.observe("server --print-config", "--node-id 1 --data-dir unused --controllers 1@127.0.0.1:1")
    cluster.run("topic create legacy " + " ".join(f"--config {setting}" for setting in KAFKA_SETTINGS))
    topic = cluster.observe("topic describe", "legacy --all")["settings"]
    group = cluster.observe("group alter", "billing --config consumer.session.timeout.ms=60000")["settings"]
    observed["settings"].update(
        (f"node {setting['name']} {setting['variable']}" for setting in node),
        (f"topic {setting['name']}" for setting in topic),
        (f"group {setting['name']}" for setting in group),
        (f"cluster {name}" for name in cluster.observe("cluster set", "store-interval=1s")),
    )


def topics(cluster: Cluster) -> None:
    cluster.observe("topic create", "orders --config retention.ms=1d")
    cluster.observe("topic create --if-not-exists", "orders jobs")
    cluster.observe("topic alter", "orders --config segment.ms=1d")
    cluster.observe("produce", "orders --key-separator : --header origin=test", "a:1\nb:2\n")
    cluster.observe("produce --expect-offset", "2 orders --partition 0", "3\n")
    cluster.observe("produce --expect-offset", "0 orders --partition 0", "4\n", statuses=[3])
    binary_record = {"key_base64": "/w==", "value_base64": "/w==", "headers": [{"key": "a", "value_base64": "/w=="}]}
    cluster.run("produce orders --input-format json", json.dumps(binary_record))
    cluster.observe("consume", "orders --from beginning --exit-at-end")

    cluster.observe("topic add-partitions", "orders 2")
    cluster.observe("topic delete-records", "orders --partition 0 --before 1 --yes")
    cluster.observe("topic list")
    metrics.observe(cluster, "produce_errors_total")


def schemas(cluster: Cluster) -> None:
    (cluster.directory / "item.proto").write_text('syntax = "proto3"; message Item { string name = 1; }')
    order = 'syntax = "proto3"; import "item.proto"; message Order { Item item = 1; }'
    (cluster.directory / "order.proto").write_text(order)
    cluster.run("schema register typed-key item.proto")
    schema = "typed-value order.proto --reference item.proto=typed-key:1"
    cluster.observe("schema register", schema)
    cluster.observe("schema check", schema)
    cluster.observe("schema alter", "typed-value --compatibility full")
    cluster.observe("schema show", "typed-value")
    cluster.observe("schema list")

    cluster.run("topic create typed")
    cluster.run("produce typed --key-schema --value-schema --key-separator '|'", '{"name":"a"}|{"item":{}}\n')
    cluster.observe("consume", "typed --from beginning --exit-at-end")
    cluster.observe("schema delete", "typed-value --yes")


def groups(cluster: Cluster) -> None:
    cluster.run("consume orders --group billing --from beginning --exit-at-end")
    cluster.observe("group reset-offsets", "billing --topic orders --to-earliest")
    cluster.observe("group reset-offsets", "audit --topic orders --to-earliest")
    cluster.observe("group delete", "audit --yes")
    cluster.observe("group settings")
    cluster.observe("group settings", "billing")

    # A member that sends no further heartbeat keeps its partitions until its session ends.
    profile = {"topics": ["orders"], "instance_id": "a", "session_timeout_ms": 600_000, "rebalance_timeout_ms": 600_000}
    grpc_api.call(cluster.address, "Groups.Heartbeat", group="billing", member_id="first", profile=profile)
    cluster.observe_when("group describe", "billing", ".members[].partitions[]", ".offsets[]")
    cluster.observe_when("group list", "", ".[]")
    metrics.observe(cluster, "group_lag")


def queues(cluster: Cluster) -> None:
    cluster.observe("queue create", "mailers --topic jobs --from beginning --dead-letter-topic failed-jobs")
    cluster.run("produce jobs", "1\n2\n3\n")
    cluster.observe("consume --queue", "mailers jobs --max 1")

    def reject_one() -> bool:
        _, text = cluster.request("POST", "/v1/queues/mailers/receive?topic=jobs&wait_ms=1000")
        receipts = [record["receipt"] for record in json.loads(text).get("records", [])]
        return bool(receipts) and cluster.request("POST", "/v1/queues/mailers/reject", {"receipts": receipts})[0] == 204

    wait_until("a job to be rejected", reject_one)
    cluster.run("consume failed-jobs --from beginning --max 1")
    cluster.observe("queue retry", "mailers")

    profile = {"topics": ["jobs"], "session_timeout_ms": 600_000, "is_worker": True}
    grpc_api.call(cluster.address, "Groups.Heartbeat", group="mailers", member_id="worker", profile=profile)
    for command in ("queue describe", "group describe"):
        cluster.observe_when(command, "mailers", ".offsets[].queue.oldest_offset", ".members[]")
    cluster.observe_when("queue list", "", ".[]")
    metrics.observe(cluster, "queue_records queue_given_up_records queue_outcomes_total queue_deliveries_total")
    metrics.observe(cluster, "queue_dead_letters_total queue_discarded_records_total http_requests_total")


def transactions(cluster: Cluster) -> None:
    cluster.observe("produce --transaction", "orders", "5\n")

    producer = grpc_api.call(
        cluster.address, "Producer.InitProducer", transactional_id="open", transaction_timeout_ms=600_000
    )
    grpc_api.call(
        cluster.address,
        "Producer.Produce",
        topic="orders",
        partition=0,
        records={"records": [{"value": b"6"}]},
        producer_id=producer.producer_id,
        producer_epoch=producer.producer_epoch,
        base_sequence=0,
        transactional=True,
    )
    cluster.observe_when("transaction list", "", ".[].partitions[]")
    metrics.observe(cluster, "transactions_open transaction_oldest_age_seconds")
    metrics.observe(cluster, "transactions_total transaction_marker_duration_seconds")
    cluster.observe("transaction abort", "open")


def clients(cluster: Cluster) -> None:
    host, port = cluster.address.split(":")
    with socket.create_connection((host, int(port))) as connection:
        # Kafka's ApiVersions request, in version 0 and without a client ID.
        connection.sendall(struct.pack(">ihhih", 10, 18, 0, 1, -1))
        connection.recv(1)
        cluster.observe_when("client list", "", ".clients[]", ".principals[]")
    metrics.observe(cluster, "kafka_requests_total kafka_request_duration_seconds client_requests_total")

    cluster.observe("healthcheck")
    cluster.observe("healthcheck --live")
    cluster.observe("debug bundle", "bundle.tar.gz")


def object_store(cluster: Cluster) -> None:
    cluster.run("topic create events --config remote.storage.enable=true")
    cluster.run("produce events", "1\n")
    cluster.observe("cluster upload")
    cluster.observe_when("topic describe", "events", ".partitions[].log.remote.size")
    metrics.observe(cluster, "remote_bytes upload_lag_seconds")

    cluster.observe("topic delete", "events --yes")
    cluster.observe_when("topic list --deleted", "", ".[]")
    cluster.observe("topic restore", "events")
    cluster.observe("cluster backup", "metadata.backup")
    cluster.run("cluster upload")


def recovery(cluster: Cluster) -> None:
    cluster.observe("dev stop", "--data-dir data")
    node = f"{RECOVERED_NODE} --store data/store"
    cluster_id = cluster.observe("recover", f"{node} --data-dir data/node-1")["cluster_id"]
    cluster.observe("recover --from-store", f"{node} --data-dir restored")
    cluster.observe("recover --new-quorum --from-store", f"{cluster_id} {node} --data-dir restored --yes")


def three_nodes() -> None:
    with Cluster.start("--nodes 3") as cluster:
        cluster.run("cluster set balance=off")
        for command in ("broker list", "cluster brokers", "cluster quorum", "cluster log-level", "cluster upgrade"):
            cluster.observe(command)
        cluster.observe("cluster upgrade finish", "--yes")
        metrics.observe(cluster, "pulse_gap_max_seconds silence_limit_seconds")
        cluster.observe("dev pause", "3 --data-dir data")
        cluster.observe("dev resume", "3 --data-dir data")
        # With one voter, the other two nodes can be down at the same time.
        cluster.observe("cluster voters", "1")
        failures(cluster)


def failures(cluster: Cluster) -> None:
    cluster.run("topic create fragile --replication-factor 2 --config min.insync.replicas=1")
    cluster.observe("partition reassign", "fragile --to 2,3 --wait")
    cluster.run("topic create moving --replication-factor 1")
    cluster.run("partition reassign moving --to 1 --wait")
    cluster.run("topic create stuck --replication-factor 1 --config remote.storage.enable=true")
    cluster.run("partition reassign stuck --to 3 --wait")

    cluster.observe("dev kill", "2 --data-dir data")
    cluster.run("produce fragile", "lost\n")
    # This move never ends, because its destination does not run again.
    cluster.run("dev pause 3 --data-dir data")
    cluster.run("partition reassign moving --to 3")
    cluster.run("dev kill 3 --data-dir data")
    cluster.observe("dev start", "2 --data-dir data")

    cluster.observe_when("partition recover", "fragile-0", ".leader", ".replicas[].log_end_offset")
    cluster.observe_when("cluster status", "", ".findings[]", ".storage[]")
    cluster.observe_when("cluster upload", "--timeout 1s", ".unfinished_partitions[]")
    cluster.observe("partition recover", "fragile-0 --accept-loss")
    cluster.observe_when("partition describe", "fragile", ".[].losses[]")
    cluster.observe_when("partition describe --why", "fragile", ".[].history[]", ".[].replicas[].since")
    cluster.observe_when("cluster events", "", ".summary")
    cluster.observe_when("cluster events --all", "", ".kind")

    cluster.observe_when("partition moves", "", ".[]")
    cluster.observe_when("cluster balance", "", ".moves[]", ".brokers[].deviations.replicas")
    cluster.observe("partition reassign --cancel", "moving")

    cluster.observe("broker drain", "2")
    cluster.observe("broker undrain", "2")
    cluster.run("topic delete stuck --yes")
    cluster.observe("broker remove", "3 --yes")


def links() -> None:
    with Cluster.start("--nodes 1 --topic orders:1 --topic payments:1") as east, Cluster.start("--nodes 1") as west:
        names = west.directory / ".config/quorate/clusters.toml"
        names.parent.mkdir(parents=True)
        names.write_text(f'east = "{east.address}"')
        east.run("produce orders", "1\n")
        east.run("group reset-offsets billing --topic orders --to-latest")
        west.observe("schema import", f"http://{east.address}")

        # Both clusters have the topic `demo`, so the link skips it.
        west.observe("link check", f"--source {east.address}", statuses=[1])
        west.observe("link create", f"standby --source {east.address} --config min.insync.replicas=1")
        paths = (".mirrors[].partitions[].source", ".groups[]", ".skipped_topics[]")
        west.observe_when("link describe", "standby --partitions", *paths)
        west.observe("link sync", "standby", statuses=[1])
        west.observe("link alter", "standby --max-rate 10MiB")
        west.observe_when("link list", "", ".[].mirrors[]")
        west.observe("link retry", "standby")
        east.observe_when("cluster status --protection", "", ".protection[].standbys[]")
        metrics.observe(west, "link_lag link_copied_bytes_total link_copied_records_total link_failing_seconds")
        metrics.observe(west, "link_partitions link_recovery_point_age_seconds mirror_lag")

        west.observe("link promote", "standby payments --yes")
        west.observe("link promote --force", "standby --yes")
        wait_until("the end of the promotion", lambda: is_handed_over(west))
        east.run("produce orders", "not copied\n")
        west.observe("link reverse", "standby --source-cluster east --yes", statuses=[1])
        west.observe("link delete", "standby --yes")


def is_handed_over(standby: Cluster) -> bool:
    link = standby.observe("link describe", "standby --partitions")
    return all(partition["handover"] for mirror in link["mirrors"] for partition in mirror["partitions"])


def security() -> None:
    with Cluster.start("--nodes 1 --secure") as cluster:
        cluster.observe("user create", "alice --folder alice")
        cluster.observe("user create", "bob")
        cluster.observe("user password", "bob")
        cluster.observe("user list")
        cluster.observe("acl allow", "alice --read --topic orders")
        cluster.observe("acl deny", "alice --write --topic orders")
        cluster.observe("acl list")
        copy_acls(cluster)
        cluster.observe("acl remove", "alice --write --topic orders")
        cluster.observe("quota set", "--user alice --producer-byte-rate 1MiB")
        cluster.observe("quota list")
        cluster.observe("quota remove", "--user alice")

        cluster.observe("cert create", "certs --node 127.0.0.1 --admin root --client shipping")
        cluster.observe("cert show", "certs/shipping/tls.crt")
        cluster.observe("cert revoke", "certs/shipping/tls.crt --force")
        issuer = f"https://{cluster.address}"
        cluster.observe("security tokens", f"--issuer {issuer} --keys-url {issuer}/keys --audience quorate")

        cluster.run("topic create refused --tls-dir alice", statuses=[1])
        cluster.observe_when("security", "", ".refused[]", ".clients[]", ".nodes[].certificate", ".revoked[]")
        cluster.observe("security trial")
        cluster.run("topic create tolerated --tls-dir alice")
        cluster.observe_when("security", "", ".would_be_refused[]")
        cluster.observe("security on", "--force --yes")
        cluster.observe("user delete", "alice")
        cluster.observe("security off")
        metrics.observe(cluster, "access_refused_total certificate_expiry_time_seconds")


def copy_acls(source: Cluster) -> None:
    with Cluster.start("--nodes 1 --secure") as cluster:
        shutil.copytree(source.environment["QUORATE_TLS_DIR"], cluster.directory / "link-credentials/old")
        cluster.run(f"link create old --source {source.address}")
        cluster.observe("link acls", "old --yes")


def lost_object() -> None:
    with Cluster.start("--nodes 1") as cluster:
        cluster.run("topic create damaged --config remote.storage.enable=true")
        cluster.run("produce damaged", "the lost record\n")
        cluster.run("cluster upload")
        cluster.run("topic delete damaged --yes")
        # A restored topic has its records only in the store.
        cluster.run("topic restore damaged")
        for path in cluster.directory.glob("data/store/*/**/*"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                if b"the lost record" in path.read_bytes():
                    path.unlink()
        cluster.observe_when("topic delete-records --unreadable", "0 damaged --partition 0 --yes", ".skipped_to")


def lost_quorum() -> None:
    with Cluster.start("--nodes 1") as cluster:
        cluster.observe("dev restart", "1 --data-dir data")
        cluster.run("dev stop --data-dir data")
        cluster.observe("recover --new-quorum", f"{RECOVERED_NODE} --data-dir data/node-1 --yes")


ALL = (one_node, three_nodes, links, security, lost_object, lost_quorum)
