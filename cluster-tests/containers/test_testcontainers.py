"""The Testcontainers recipes of the manual work with the image QUORATE_IMAGE. `.ci/containers` and `.ci/packages` run this."""

import os
import re
import subprocess
import sys
import time
import tomllib
from datetime import datetime
from pathlib import Path

import docker
from confluent_kafka import Consumer, Producer
from tiers import TIER, record_figure

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
IMAGE = os.environ["QUORATE_IMAGE"]
#: The manual promises that the node is ready this soon after its container has started.
READY_SECONDS = 3
TIMEOUT_SECONDS = 120


def output_of(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, timeout=TIMEOUT_SECONDS).stdout


def read_recipe(name):
    """Returns a recipe of the manual, with the image under test in place of the release's."""
    recipe = output_of(sys.executable, ROOT / "cluster-tests/docs/markdown.py", ROOT / "deploy/manual/testcontainers.md", name)
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    assert f'"quorate:{version}"' in recipe, "the recipe must use the version of Cargo.toml"
    return recipe.replace(f"quorate:{version}", IMAGE)


def check_readiness(seconds):
    record_figure("ready after the container's start", seconds, "s")
    # The promise describes a release build on an idle machine.
    if TIER != "quick":
        assert seconds < READY_SECONDS


# This defines the fixture `bootstrap_servers`.
exec(read_recipe("testcontainers-python"))


def test_the_python_recipe(bootstrap_servers):
    ready_at = time.time()
    containers = docker.from_env().containers.list(filters={"ancestor": IMAGE, "label": "org.testcontainers"})
    [started_at] = [datetime.fromisoformat(container.attrs["State"]["StartedAt"]) for container in containers]
    check_readiness(ready_at - started_at.timestamp())

    producer = Producer({"bootstrap.servers": bootstrap_servers})
    producer.produce("orders", "first order")
    assert producer.flush(TIMEOUT_SECONDS) == 0

    with Consumer({"bootstrap.servers": bootstrap_servers, "group.id": "readers", "auto.offset.reset": "earliest"}) as consumer:
        consumer.subscribe(["orders"])
        assert consumer.poll(TIMEOUT_SECONDS).value() == b"first order"


def test_the_java_recipe(tmp_path):
    program = tmp_path / "Recipe.java"
    program.write_text((HERE / "Recipe.java").read_text().replace("// RECIPE", read_recipe("testcontainers-java")))
    options = ["-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    output = output_of("java", *options, "-classpath", os.environ["TESTCONTAINERS_JARS"] + "/*", program)

    assert "consumed first order" in output
    check_readiness(int(re.search(r"ready after (\d+) ms", output)[1]) / 1000)
