"""The fixtures that need Kafka's clients."""

import pytest
from consumers import Clients


@pytest.fixture
def clients(cluster):
    """Starts consumers and tools for `cluster`, and ends them with the test."""
    with Clients(cluster.kafka_bootstrap) as clients:
        yield clients
