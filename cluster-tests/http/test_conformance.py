"""Runs Schemathesis against the OpenAPI document that a node serves. `.ci/http` installs it and then runs this.

No response may have a 5xx status, and every status, content type, header and body must conform to the document.
SEED repeats a run. hooks.py directs most requests to topics that exist.
"""

import os
import re
import subprocess
import sys
import urllib.request
from pathlib import Path

from tiers import by_tier

HERE = Path(__file__).resolve().parent
# In the shorter tiers, a count limits the run, so that a busy machine also reaches every route.
LIMIT = by_tier(["--max-examples", "20"], ["--max-examples", "20"], ["--max-time", "300"])
CHECKS = [
    "not_a_server_error",
    "status_code_conformance",
    "content_type_conformance",
    "response_headers_conformance",
    "response_schema_conformance",
    "unsupported_method",
]


def create_topics(cluster):
    """Creates the topics that hooks.py names."""
    cluster.run("topic", "create", "orders", "--partitions", 6)
    cluster.run("topic", "create", "single", "--partitions", 1)
    cluster.run("topic", "create", "compacted", "--partitions", 2, "--config", "cleanup.policy=compact")
    lines = "".join(f"key-{number}:{number}\n" for number in range(20))
    for topic in ("orders", "single", "compacted"):
        cluster.run("produce", topic, "--key-separator", ":", "--transaction", stdin=lines)


def request_counts(url):
    """Returns the node's own counts of requests, by route and status."""
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{url}/metrics") as response:
        metrics = response.read().decode()
    samples = re.findall(r'^quorate_http_requests_total\{route="(.*)",status="(\d+)"\} (\d+)', metrics, re.MULTILINE)
    return {(route, int(status)): int(count) for route, status, count in samples}


def test_every_response_conforms_to_the_openapi_document(cluster, tmp_path):
    create_topics(cluster)
    url = f"http://{cluster.addresses[1]}"
    command = [Path(sys.executable).with_name("schemathesis"), "run", f"{url}/v1/openapi.json", "--no-color"]
    command += ["--checks", ",".join(CHECKS), *LIMIT, "--request-timeout", "60"]
    command += ["--warnings", "off", "--phases", "examples,coverage,fuzzing", "--suppress-health-check", "all"]
    if "SEED" in os.environ:
        command += ["--seed", os.environ["SEED"]]
    environment = os.environ | {"SCHEMATHESIS_HOOKS": str(HERE / "hooks.py"), "no_proxy": "*"}
    exit_status = subprocess.run(command, cwd=tmp_path, env=environment).returncode
    assert exit_status == 0, "Schemathesis has found a problem, which its output describes"

    counts = request_counts(url)
    assert [(route, status) for route, status in counts if status >= 500] == []
    for route in ("list_topics", "describe_topic", "write", "read", "receive"):
        assert (route, 200) in counts, f"no request to the route {route} has succeeded"
