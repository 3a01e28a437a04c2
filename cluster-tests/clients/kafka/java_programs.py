"""The commands of the Java programs in this folder. Each is compiled once, because that takes longer than starting it."""

import functools
import tempfile
from pathlib import Path

from apache_kafka import JARS
from harness import run

HERE = Path(__file__).parent


def java_program(main, heap="128m", needs_tools=False, client="kafka-clients-*.jar"):
    """The command of a program. Unless it `needs_tools`, it gets only the `client` library, and so starts faster."""
    patterns = ["*.jar"] if needs_tools else [client, "slf4j-*.jar"]
    libraries = ":".join(str(jar) for pattern in patterns for jar in Path(JARS).glob(pattern))
    options = [f"-Xmx{heap}", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC"]
    return ["java", *options, "-cp", f"{_compile(main, libraries).name}:{libraries}", main]


@functools.cache
def _compile(main, libraries):
    directory = tempfile.TemporaryDirectory()
    compiler = ["javac", "-J-XX:TieredStopAtLevel=1"]
    run([*compiler, "-cp", libraries, "-d", directory.name, HERE / f"{main}.java"])
    return directory
