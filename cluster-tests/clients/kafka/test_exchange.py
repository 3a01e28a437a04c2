"""Each client writes records with each codec, and each client reads all of them."""

import pytest
from apache_kafka import java
from exchange import CLIENTS, CODECS, TOOLS, TOPIC, records


def bootstrap_for(client, cluster):
    return cluster.bootstrap if client == "quorate" else cluster.kafka_bootstrap


@pytest.fixture(scope="module")
def shared_cluster(start_shared_cluster):
    return start_shared_cluster(topics={TOPIC: 1})


@pytest.fixture(scope="module")
def written(shared_cluster):
    """Writes with each client and codec, and returns the records in the order of their offsets."""
    written = []
    for client in CLIENTS:
        for codec in CODECS:
            batch = records(client, codec)
            CLIENTS[client].write(bootstrap_for(client, shared_cluster), codec, batch)
            written += batch
    return written


@pytest.mark.parametrize("client", CLIENTS)
def test_a_client_reads_what_every_client_wrote_with_every_codec(shared_cluster, written, client):
    assert CLIENTS[client].read(bootstrap_for(client, shared_cluster), len(written)) == written


def test_a_kafka_client_can_use_the_grpc_port(shared_cluster):
    shared_cluster.run("topic", "create", "other-port")
    arguments = ["--bootstrap-server", shared_cluster.addresses[1], "--topic", "other-port"]
    java(f"{TOOLS}.ConsoleProducer", *arguments, stdin="a\nb\n")
    output = java(f"{TOOLS}.consumer.ConsoleConsumer", *arguments, "--from-beginning", "--max-messages", "2")
    assert output.split() == ["a", "b"]
