"""Adjusts the requests that Schemathesis generates, so that most of them reach records and none waits for long."""

import json
import random
import re

import schemathesis

# test_conformance.py creates these topics.
TOPICS = ["orders", "single", "compacted"]
# The last cursor that a read of each topic has returned.
cursors = {}


def number_in(query, name):
    text = str(query.get(name))
    return int(text) if re.fullmatch(r"\+?[0-9]{1,9}", text) else None


def damaged(cursor, choices):
    position = choices.randrange(len(cursor))
    return cursor[:position] + choices.choice(["", "0", "9", "A", "-", "_", "9" * 20]) + cursor[position + 1 :]


@schemathesis.serializer("application/x-ndjson")
def serialize_lines(context, value):
    if isinstance(value, list):
        return "".join(json.dumps(item) + "\n" for item in value).encode()
    return value if isinstance(value, bytes) else str(value).encode(errors="replace")


def remove_conflicts(case, query, choices):
    """Removes the parameters that exclude each other, which the document can say only in prose."""
    if case.method == "GET":
        if "key" in query:
            query.pop("key_base64", None)
        exclusive = [name for name in ("from", "offset", "timestamp_ms") if name in query]
    elif "ndjson" in (case.media_type or "") or isinstance(case.body, list):
        for name in ("key", "key_base64", "header", "timestamp_ms"):
            query.pop(name, None)
        return
    else:
        exclusive = [name for name in ("key", "key_base64") if name in query]
    choices.shuffle(exclusive)
    for name in exclusive[1:]:
        del query[name]


@schemathesis.hook
def before_call(context, case, kwargs):
    # The choices depend only on the case, so that Schemathesis can repeat a failure.
    choices = random.Random(repr((case.path_parameters, case.query, case.body)))
    if "topic" in case.path_parameters and choices.random() < 0.9:
        case.path_parameters["topic"] = choices.choice(TOPICS)

    # To the document, NDJSON is just a string. This gives it the same records as a JSON array.
    if case.media_type == "application/json" and isinstance(case.body, list) and choices.random() < 0.5:
        case.media_type = "application/x-ndjson"

    query = case.query
    if not isinstance(query, dict):
        return
    if isinstance(query.get("topic"), list) and choices.random() < 0.9:
        # Records come back at once, unlike an empty response.
        query["topic"] = [choices.choice(TOPICS)]
        query.setdefault("from", "earliest")
    if (wait := number_in(query, "wait_ms")) and wait <= 30_000:
        query["wait_ms"] = min(wait, 20)
    # A write with a very short timeout would rightly get status 504.
    if timeout := number_in(query, "timeout_ms"):
        query["timeout_ms"] = max(timeout, 30_000)

    # Random values for these are almost always rejected before the rest of the request is looked at.
    if (partition := number_in(query, "partition")) and choices.random() < 0.8:
        query["partition"] = partition % 2
    if choices.random() < 0.8:
        remove_conflicts(case, query, choices)
        query.pop("access_token", None)
        query.pop("position_events", None)
        for name in ("Authorization", "Last-Event-ID"):
            case.headers.pop(name, None)
    if choices.random() < 0.5:
        case.headers.pop("If-Match", None)
    if choices.random() < 0.5:
        query.pop("if_key_unchanged_since", None)
    cursor = cursors.get(case.path_parameters.get("topic"))
    if "cursor" in query and cursor and choices.random() < 0.8:
        query["cursor"] = choices.choice([cursor, damaged(cursor, choices)])


@schemathesis.hook
def after_call(context, case, response):
    if case.method == "GET" and case.path.endswith("/records") and response.status_code == 200:
        cursors[case.path_parameters["topic"]] = response.json()["cursor"]
