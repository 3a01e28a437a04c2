"""The fixtures of all tests that are written in Python."""

import contextlib
import io

import pytest

# Modules with shared checks get the same detailed assertion messages as the tests.
pytest.register_assert_rewrite(
    "harness", "late_requests", "exchange", "secured", "writers", "consumers", "managed_groups", "wire", "links", "link_source"
)

from harness import Cluster  # noqa: E402

#: The running clusters of `start_shared_cluster`.
_shared_clusters = []


@pytest.fixture
def start_cluster():
    """A function that takes the arguments of `Cluster` and starts one. The clusters stop when the test ends."""
    with contextlib.ExitStack() as stack:

        def start(*arguments, **options):
            cluster = stack.enter_context(Cluster(*arguments, **options))
            # pytest shows this output only if the test fails.
            stack.callback(cluster.print_logs)
            return cluster

        yield start


@pytest.fixture
def cluster(request, start_cluster):
    """A new cluster with the options of the test's `quorate` marker."""
    marker = request.node.get_closest_marker("quorate")
    return start_cluster(*marker.args, **marker.kwargs) if marker else start_cluster()


@pytest.fixture(scope="module")
def start_shared_cluster():
    """Like `start_cluster`, but the clusters run until the module's last test ends."""
    with contextlib.ExitStack() as stack:

        def start(*arguments, **options):
            cluster = stack.enter_context(Cluster(*arguments, **options))
            _shared_clusters.append(cluster)
            stack.callback(_shared_clusters.remove, cluster)
            return cluster

        yield start


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport():
    """Adds the logs of the shared clusters to the report of a failed test or fixture."""
    report = yield
    if report.failed:
        for cluster in _shared_clusters:
            with contextlib.redirect_stdout(io.StringIO()) as logs:
                cluster.print_logs()
            report.sections.append((f"Shared cluster at {cluster.bootstrap}", logs.getvalue()))
    return report
