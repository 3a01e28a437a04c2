"""The names, types and labels of the metrics that the manual documents."""

import re
from pathlib import Path

from cluster import Cluster, observed, wait_until

MANUAL = Path("deploy/manual")
#: No scenario causes what these count, so their types and labels come from the manual and not from a node.
RARE = {
    "quorate_compacted_bytes_total",
    "quorate_connections_refused_total",
    "quorate_group_expired_records",
    "quorate_kafka_connections_closed_total",
    "quorate_link_connection_errors_total",
    "quorate_log_lines_dropped_total",
    "quorate_moved_bytes_total",
    "quorate_repaired_segments_total",
    "quorate_replication_read_bytes_total",
    "quorate_requests_shed_total",
    "quorate_throttled_requests_total",
}


def _lines(name: str, type_name: str, labels: set[str]) -> set[str]:
    return {f"{name} {type_name}", *(f"{name} label {label}" for label in labels)}


def documented() -> dict[str, set[str]]:
    """Returns the lines of each metric in the tables of the manual."""
    text = "".join(page.read_text() for page in MANUAL.rglob("*.md"))
    rows = re.findall(r"^\| `(\w+)` \| (counter|gauge|histogram) \|(.*?)\|", text, re.MULTILINE)
    return {name: _lines(name, type_name, set(re.findall(r"`(\w+)`", labels))) for name, type_name, labels in rows}


def observe_rare() -> None:
    observed["metrics"].update(*(lines for name, lines in documented().items() if name in RARE))


def observe(cluster: Cluster, late_names: str) -> None:
    """Collects the metrics of node 1, once it serves those in `late_names`, which a new node does not have.

    They are separated by spaces, and lack the prefix `quorate_`."""
    names = documented().keys() - RARE

    def has_late_names() -> bool:
        _, page = cluster.request("GET", "/metrics")
        served = set()
        for name, type_name in re.findall(r"^# TYPE (\w+) (\w+)", page, re.MULTILINE):
            series = re.findall(rf"^{name}{'_count' if type_name == 'histogram' else ''}([{{ ].*)", page, re.MULTILINE)
            if series and name in names:
                served.add(name.removeprefix("quorate_"))
                observed["metrics"].update(_lines(name, type_name, set(re.findall(r'[{,](\w+)="', "".join(series)))))
        return served.issuperset(late_names.split())

    wait_until(f"the metrics {late_names}", has_late_names)


def unobserved() -> list[str]:
    """Describes each documented type or label that no node has served."""
    lines = {line for lines in documented().values() for line in lines} - observed["metrics"]
    return [f"documented, but neither served in a scenario nor in RARE of metrics.py: {line}" for line in sorted(lines)]
