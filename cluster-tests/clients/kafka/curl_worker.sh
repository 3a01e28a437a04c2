#!/usr/bin/env bash
# A worker of a queue that receives through one node and acknowledges through another. It knows the job `release`, and
# prints the events that queue_workers.py describes, for records without headers.
set -euo pipefail
first=$1 second=$2 topic=$3 queue=$4 name=$5

hex() { printf %s "$1" | od -An -v -tx1 | tr -d ' \n'; }

while true; do
    job=$(curl -fsS --noproxy '*' -X POST "http://$first/v1/queues/$queue/receive?topic=$topic&wait_ms=1000" |
        jq -r '.records[] | [.receipt, .partition, .offset, .delivery_count, .timestamp_ms, .key, .value] | @tsv')
    [ -n "$job" ] || continue
    IFS=$'\t' read -r receipt partition offset count timestamp key value <<<"$job"

    outcome=accept
    [[ $value == release* && $count == 1 ]] && outcome=release
    now=$("$PYTHON" -Sc 'import time; print(time.monotonic_ns())')
    echo "$now $name record $partition $offset $count $outcome $timestamp x$(hex "$key") x$(hex "$value")"
    curl -fsS --noproxy '*' --json "{\"receipts\": [\"$receipt\"]}" "http://$second/v1/queues/$queue/$outcome"
done
