# shellcheck shell=bash
# Checks that each row of the table of memory settings in deploy/manual/sizing.md shows what such a node logs.

rows=$(grep -E '^\| [0-9]+ GiB \|' deploy/manual/sizing.md | tr -d '`, ' | sed 's/default//g')
[ "$(wc -l <<<"$rows")" = 4 ]
while IFS='|' read -r _ size memory connections streams buffer_limit memory_limit; do
    QUORATE_MEMORY=$memory QUORATE_MAX_CONNECTIONS=$connections QUORATE_MAX_STREAMS=$streams \
        quorate server --node-id 1 --data-dir "$size" --controllers 1@127.0.0.1:7071 \
        --listen 127.0.0.1:7070 --internal-listen 127.0.0.1:7071 >"$size.log" 2>&1 &
    wait_for_text memory_limit "$size.log" $!
    kill -KILL $!
    wait $! || true
    grep "buffer_limit=\"\?$buffer_limit" "$size.log" | grep "memory_limit=\"\?$memory_limit"
done <<<"$rows"
