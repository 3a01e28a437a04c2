"""Requests of librdkafka that arrive during a later transaction change no outcome (TX-13)."""

import pytest
from late_requests import check_late_requests


@pytest.mark.nightly
def test_late_requests_tear_no_transaction(cluster):
    check_late_requests(cluster.kafka_bootstrap)
