"""The fixtures that need Kafka's clients."""

import contextlib

import pytest
from consumers import Clients
from link_source import Source
from links import Link


@pytest.fixture
def clients(cluster):
    """Starts consumers and tools for `cluster`, and ends them with the test."""
    with Clients(cluster.kafka_bootstrap) as clients:
        yield clients


@pytest.fixture
def start_source(tmp_path):
    """A function that takes the options of `Source` and starts Apache Kafka, which is killed when the test ends."""
    with contextlib.ExitStack() as stack:
        yield lambda **options: stack.enter_context(Source(tmp_path, **options))


@pytest.fixture(scope="module")
def shared_source(tmp_path_factory):
    """One node of Apache Kafka for all tests of a module. Each test uses topics of its own."""
    with Source(tmp_path_factory.mktemp("kafka"), settings={"log.retention.hours": 30 * 24}) as source:
        yield source


@pytest.fixture
def prepare_link(start_cluster, tmp_path):
    """A function that starts a cluster with the credentials for a source. It returns a `Link` that is not created yet."""

    def prepare(source, nodes=1, flags=(), environment=None):
        credentials = tmp_path / "link-credentials"
        credentials.mkdir()
        if source.protocol == "SASL_SSL":
            source.write_credentials(credentials / Link.NAME)
        cluster = start_cluster(nodes, flags=flags, environment={"QUORATE_LINK_CREDENTIALS": str(credentials)} | (environment or {}))
        return Link(source, cluster, credentials / Link.NAME)

    return prepare
