#!/usr/bin/env bash
# Increments a counter in partition 0 of a topic with conditional writes. Any number of copies can run at once. Needs jq.
#
# Usage: counter.sh NODE TOPIC TIMES
set -euo pipefail
url="http://$1/v1/topics/$2/records?partition=0"
times=$3

# Each write has a unique key. The script counts a write when it reads that key back, so a lost response does no harm.
writer=$(od -An -N8 -tx8 /dev/urandom | tr -d ' ')
written=0
value=0
position=from=earliest
while true; do
    page=$(curl --silent --show-error --fail --retry 10 --retry-connrefused "$url&$position")
    value=$(jq --raw-output --arg value "$value" '.records[-1].value // $value' <<<"$page")
    # The ETag of a page is its cursor in quotes.
    cursor=$(jq --raw-output .cursor <<<"$page")
    position=cursor=$cursor
    if jq --exit-status --arg key "$writer-$written" 'any(.records[]; .key == $key)' <<<"$page" >/dev/null; then
        written=$((written + 1))
    fi
    if ((written == times)); then
        break
    fi

    # The value comes from the topic, so jq adds to it. The shell's arithmetic would run commands that it contains.
    next=$(jq --null-input --arg value "$value" '$value | tonumber + 1')
    status=$(curl --silent --output /dev/null --write-out '%{http_code}' \
        --header "If-Match: \"$cursor\"" --data-binary "$next" "$url&key=$writer-$written") || true
    case $status in
    200 | 412) ;;                     # The write has succeeded, or another writer was faster.
    000 | 429 | 50[234]) sleep 0.2 ;; # The outcome may be unknown. The next read shows it.
    *)
        echo "the write failed with status $status" >&2
        exit 1
        ;;
    esac
done
echo "the counter is at $value"
