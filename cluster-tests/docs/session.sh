# The beginning of the bash session in which run.py runs a page. $SCRATCH is the session's temporary directory.
set -Eeuo pipefail
shopt -s expand_aliases
trap '[[ $- != *e* || $BASH_COMMAND == return* ]] || echo "failed: $BASH_COMMAND" >&2' ERR

DEADLINE_SECONDS=90
BACKGROUND_JOBS=()

# For hidden blocks. In addition, $OUTPUT is a file with the output of the previous block. If that block runs in the
# background, the file keeps growing.

# start_dev [FLAGS]: starts `quorate dev`, waits until it is ready, and exports QUORATE_BOOTSTRAP. With --secure, it
# also exports QUORATE_TLS_DIR. $DEV_OUTPUT is a file with the cluster's output.
start_dev() {
    DEV_OUTPUT=$(mktemp)
    quorate dev "$@" >"$DEV_OUTPUT" 2>&1 &
    wait_for_text "export QUORATE_BOOTSTRAP" "$DEV_OUTPUT" $! || {
        cat "$DEV_OUTPUT"
        return 1
    }
    eval "$(grep -o 'export QUORATE_BOOTSTRAP.*' "$DEV_OUTPUT")"
}

# stop_dev [FLAGS]: stops `quorate dev`, however it was started, and unsets the variables that start_dev exports.
stop_dev() {
    quorate dev stop "$@"
    unset QUORATE_BOOTSTRAP QUORATE_TLS_DIR
}

# stop_background [SIGNAL]: sends Ctrl-C, or the given signal, to the most recent background block that has not been
# stopped yet, and waits until its processes have exited.
stop_background() {
    local job=${BACKGROUND_JOBS[-1]}
    unset 'BACKGROUND_JOBS[-1]'
    kill -s "${1:-INT}" -- "-$job" 2>/dev/null || true
    eventually has_exited "$job"
}

# eventually COMMAND...: repeats the command until it succeeds. At the deadline, shows its last output and fails.
eventually() {
    local deadline=$((SECONDS + DEADLINE_SECONDS))
    until "$@" >"$SCRATCH/attempt.out" 2>&1; do
        if ((SECONDS >= deadline)); then
            cat "$SCRATCH/attempt.out"
            echo "still failing after $DEADLINE_SECONDS s: $*"
            return 1
        fi
        sleep 0.1
    done
    cat "$SCRATCH/attempt.out"
}

# prints TEXT COMMAND...: succeeds if the command succeeds and its output contains TEXT.
prints() {
    local output status=0
    output=$("${@:2}" 2>&1) || status=$?
    echo "$output"
    [[ $status == 0 && $output == *"$1"* ]]
}

# has_preferred_leaders TOPIC: succeeds if every partition is led by its first replica. After a node has been restarted,
# its partitions move back to it, and a write that is in flight at that moment can fail.
has_preferred_leaders() {
    quorate topic describe "$1" --output json | jq --exit-status '.partitions | all(.leader == .replicas[0])'
}

# has_records TOPIC COUNT [FLAGS]: succeeds if the topic's values are exactly the numbers from 1 to COUNT.
has_records() {
    timeout 20 quorate consume "$1" --from beginning --exit-at-end "${@:3}" | sort -n | diff - <(seq "$2")
}

# has_uploaded TOPIC COUNT: succeeds if the object store has this many offsets of the topic.
has_uploaded() {
    quorate topic describe "$1" --output json | jq --exit-status "[.. | .remote?.end? // empty] | add == $2"
}

# status_has FILTER: succeeds if the jq filter is true for the cluster's status.
status_has() {
    quorate cluster status --output json | jq --exit-status "$1"
}

# For run.py.

isolate() {
    ip link set lo up
    local directory layer
    mkdir "$SCRATCH/layers"
    mount -t tmpfs tmpfs "$SCRATCH/layers"
    for directory in /etc /opt /srv /usr/local /var/lib; do
        layer=$SCRATCH/layers$directory
        mkdir -p "$layer/upper" "$layer/work"
        mount -t overlay overlay -o "lowerdir=$directory,upperdir=$layer/upper,workdir=$layer/work" "$directory"
    done
    printf '127.0.0.1 localhost %s\n' "$HOSTNAME" >/etc/hosts
    printf '127.0.0.1%s node%s\n' 1 1 2 2 3 3 4 4 5 5 >>/etc/hosts
}

use_containers() {
    trap 'cd "$SCRATCH/quorate"; docker-compose down --volumes --remove-orphans --timeout 1 >/dev/null 2>&1' EXIT
    # Debian 12 has only the standalone docker-compose.
    if ! docker compose version >/dev/null 2>&1; then
        docker() {
            if [ "$1" = compose ]; then docker-compose "${@:2}"; else command docker "$@"; fi
        }
    fi
}

begin_block() {
    OUTPUT=${BLOCK_OUTPUT:-/dev/null}
    BLOCK_OUTPUT=$SCRATCH/blocks/$1.out
    : >"$BLOCK_OUTPUT"
}

save_block() {
    mkdir -p "$(dirname "$2")"
    cp "$1" "$2"
}

must_fail() {
    set +e
    (
        set -e
        "$@"
    )
    local status=$?
    set -e
    if [ $status = 0 ]; then
        echo "the block succeeded, but it is expected to fail"
        exit 1
    fi
}

# As in a terminal, the block gets its own process group, receives SIGINT, and has a standard input that stays open.
run_in_background() {
    set -m
    (
        set +m
        "$@" < <(sleep infinity)
    ) >>"$BLOCK_OUTPUT" 2>&1 &
    set +m
    BACKGROUND_JOBS+=($!)
}

has_exited() {
    ! kill -0 -- "-$1"
}

expect_output() {
    grep -qF -- "$1" "$BLOCK_OUTPUT" || {
        echo "the output does not contain \"$1\""
        exit 1
    }
}

wait_for_output() {
    wait_for_text "$1" "$BLOCK_OUTPUT" "${BACKGROUND_JOBS[-1]}"
}

# wait_for_text TEXT FILE PID
wait_for_text() {
    local deadline=$((SECONDS + DEADLINE_SECONDS))
    while kill -0 "$3" 2>/dev/null && ((SECONDS < deadline)); do
        if [ -z "$1" ] || grep -qF -- "$1" "$2"; then
            return 0
        fi
        sleep 0.05
    done
    grep -qF -- "$1" "$2" || {
        echo "the command exited or timed out without printing \"$1\""
        return 1
    }
}
