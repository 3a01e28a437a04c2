"""The routes of the schema registry, with the status and the keys of their responses. It has no OpenAPI document."""

import json

from cluster import Cluster, observed
from shapes import shape

BASE = {"schema": json.dumps({"type": "record", "name": "Base", "fields": []})}
SCHEMA = {
    "schema": json.dumps({"type": "record", "name": "Outer", "fields": [{"name": "base", "type": "Base"}]}),
    "references": [{"name": "Base", "subject": "base", "version": 1}],
}
#: The requests in their order, each with its body.
REQUESTS: list[tuple[str, object]] = [
    ("POST /subjects/{subject}/versions", SCHEMA),
    ("POST /subjects/{subject}", SCHEMA),
    ("GET /contexts", None),
    ("GET /schemas", None),
    ("GET /schemas/types", None),
    *(
        (f"GET /schemas/{key}{view}", None)
        for key in ("ids/{id}", "guids/{guid}")
        for view in ("", "/schema", "/subjects", "/versions")
    ),
    ("GET /subjects", None),
    ("GET /subjects/{subject}/versions", None),
    ("GET /subjects/{subject}/versions/latest", None),
    *((f"GET /subjects/{{subject}}/versions/{{version}}{view}", None) for view in ("", "/schema", "/referencedby")),
    ("POST /compatibility/subjects/{subject}/versions?verbose=true", SCHEMA),
    ("POST /compatibility/subjects/{subject}/versions/{version}?verbose=true", SCHEMA),
    *(
        (f"{method} /{root}{subject}", body if method == "PUT" else None)
        for root, body in (("config", {"compatibility": "FULL"}), ("mode", {"mode": "READWRITE"}))
        for subject in ("", "/{subject}")
        for method in ("PUT", "GET", "DELETE")
    ),
    ("GET /subjects/unknown/versions", None),
    ("DELETE /subjects/{subject}/versions/{version}", None),
    ("DELETE /subjects/{subject}?permanent=true", None),
]


def observe(cluster: Cluster) -> None:
    cluster.request("POST", "/subjects/base/versions", BASE)
    _, text = cluster.request("POST", "/subjects/outer/versions", SCHEMA)
    parameters = {**json.loads(text), "subject": "outer", "version": 1}

    for route, body in REQUESTS:
        method, path = route.format_map(parameters).split()
        status, text = cluster.request(method, path, body)
        # These routes return the text of the schema.
        value = None if path.endswith("/schema") else json.loads(text)
        observed["registry"].update(shape(f"{route} {status}", value))
