# Runs the steps of .ci/steps for one tier. `.ci/run`, `.ci/nightly` and `.ci/long` source this file from the root of the
# repository, and take the same arguments:
#
# NAME...          only the steps that match these names or patterns, such as 'kafka-*'
# --part 2/4       only the second of four parts that take about equally long
# --list           prints the steps instead of running them
#
# A step that fails does not stop the others. Its output is saved as target/logs/TIER/NAME.log. The figures that tests
# measure are appended, one JSON object per line, to MEASUREMENTS or else to target/measurements/COMMIT.jsonl.

source .ci/lib.sh

# step NAME CI NIGHTLY LONG COMMAND...: defines a step, if the current tier has it.
step() {
    local -A minutes_by_tier=([ci]=$2 [nightly]=$3 [long]=$4)
    [ "${minutes_by_tier[$tier]}" != - ] || return 0
    step_names+=("$1")
    step_minutes[$1]=${minutes_by_tier[$tier]}
    step_commands[$1]=$(printf '%q ' "${@:5}")
}

# select_steps TIER ARGUMENT...: sets `tier` and `selected_steps`. With --list, prints the steps and exits.
select_steps() {
    tier=$1
    shift
    declare -g -a step_names=()
    declare -g -A step_minutes=() step_commands=()
    source .ci/steps

    local patterns=() part=1/1 action=run
    while [ $# -gt 0 ]; do
        case $1 in
        --list) action=list ;;
        -h | --help)
            sed -n '/^#!/d; /^#/!q; s/^# \?//p' "$0"
            sed -n '/^# NAME/,/^$/s/^# \?//p' .ci/tiers.sh
            exit
            ;;
        --part)
            part=${2:-}
            [[ $part =~ ^([1-9][0-9]*)/([1-9][0-9]*)$ ]] && ((BASH_REMATCH[1] <= BASH_REMATCH[2])) ||
                fail "--part needs a value such as 2/4"
            shift
            ;;
        -*) fail "there is no option $1: give names of steps, --part or --list" ;;
        *) patterns+=("$1") ;;
        esac
        shift
    done

    select_matching_steps "${patterns[@]:-*}"
    select_part "${part%/*}" "${part#*/}"
    if [ "$action" = list ]; then
        list_steps
        exit
    fi
}

select_matching_steps() {
    local name pattern
    local -A used_patterns=()
    selected_steps=()
    for name in "${step_names[@]}"; do
        local is_selected=
        for pattern in "$@"; do
            # The pattern is not quoted, so that its wildcards apply.
            if [[ $name = $pattern ]]; then
                is_selected=1
                used_patterns[/$pattern]=1
            fi
        done
        [ -z "$is_selected" ] || selected_steps+=("$name")
    done

    for pattern in "$@"; do
        [ "${used_patterns[/$pattern]:-}" ] || fail "there is no step $pattern: $0 --list shows the names"
    done
}

# select_part NUMBER COUNT: assigns each step, longest first, to the part that is shortest so far. Every part has the
# step `build`.
select_part() {
    local name part shortest totals=() remaining=()
    local -A parts=()
    for name in $(list_steps | sort --stable --key 2,2nr | cut -d ' ' -f 1); do
        if [ "$name" = build ]; then
            parts[$name]=$1
            continue
        fi
        shortest=1
        for part in $(seq "$2"); do
            [ "${totals[part]:-0}" -ge "${totals[shortest]:-0}" ] || shortest=$part
        done
        parts[$name]=$shortest
        totals[shortest]=$((${totals[shortest]:-0} + ${step_minutes[$name]}))
    done

    for name in "${selected_steps[@]}"; do
        [ "${parts[$name]}" != "$1" ] || remaining+=("$name")
    done
    selected_steps=("${remaining[@]}")
    [ "${#selected_steps[@]}" -gt 0 ] || fail "part $1 of $2 has no steps"
}

list_steps() {
    local name
    for name in "${selected_steps[@]}"; do
        printf '%-24s %3d min  %s\n' "$name" "${step_minutes[$name]}" "${step_commands[$name]//\\/}"
    done
}

# Prepares a run. Call it once, before finish_run.
begin_run() {
    logs=$target/logs/$tier
    commit=$(git describe --always --dirty --abbrev=40 --exclude '*' 2>/dev/null || echo unknown)
    measurements=${MEASUREMENTS:-$target/measurements/$commit.jsonl}
    mkdir -p "$logs" "$(dirname "$measurements")"
    summary=
    failed_steps=()

    scratch=$(mktemp --directory)
    process_groups=()
    trap clean_up_run EXIT
    # An interrupt ends the whole run, and not only the current step.
    trap 'printf "==> interrupted after these steps\n%s" "$summary"; exit 130' INT TERM

    # No password or key of the tests may appear in their output (SEC-29). The tests add the ones that they generate.
    export SECRETS_FILE=$scratch/secrets
    echo marked-password >"$SECRETS_FILE"

    # Some steps open 10,000 connections.
    ulimit -n "$(ulimit -Hn)"
}

clean_up_run() {
    local group
    for group in "${process_groups[@]}"; do
        kill -- "-$group" 2>/dev/null || true
    done
    rm -rf "$scratch"
}

# start_job NAME COMMAND: evaluates the command in the background, and saves its output as NAME.log. Sets `job` to the
# ID of its process group, which ends with the run at the latest.
start_job() {
    : >"$logs/$1.log"
    set -m
    (
        set +m
        eval "$2"
    ) </dev/null >>"$logs/$1.log" 2>&1 &
    job=$!
    set +m
    process_groups[job]=$job
}

# when_idle COMMAND...: marks a step that only computes. It runs beside the later steps, on the CPU time that they leave unused.
when_idle() {
    chrt --idle --pid 0 "$BASHPID"
    "$@"
}

start_step() {
    : >"$scratch/$1.measurements"
    start_job "$1" "export MEASUREMENTS=$(printf %q "$scratch/$1.measurements"); ${step_commands[$1]}"
    step_jobs[$1]=$job
}

# Prints the output of a step that has been started, and waits for its end. Its duration counts from this call.
await_step() {
    local name=$1 job=${step_jobs[$1]} start=$SECONDS result=passed
    # This only ends a step that hangs, so it leaves room for a slow machine and for compilation.
    local limit_minutes=$((30 + 3 * ${step_minutes[$name]}))
    echo "==> $name: ${step_commands[$name]//\\/}"

    # Bash runs traps during `wait`, but not during a command in the foreground.
    timeout "${limit_minutes}m" tail --follow --lines +1 --sleep-interval 0.1 --pid "$job" "$logs/$name.log" &
    if wait $!; then
        wait "$job" || result=FAILED
    else
        echo "the step did not end within $limit_minutes minutes"
        result=FAILED
    fi
    kill -- "-$job" 2>/dev/null || true
    unset "process_groups[$job]"

    if grep --text --fixed-strings --line-number --file "$SECRETS_FILE" "$logs/$name.log"; then
        echo "these lines of the output show a password or a key"
        result=FAILED
    fi
    [ "$result" = passed ] || failed_steps+=("$name")

    local context="\"commit\":\"$commit\",\"time\":\"$(date --utc +%FT%TZ)\",\"tier\":\"$tier\",\"step\":\"$name\""
    sed "s/^{/{$context,/" "$scratch/$name.measurements" >>"$measurements"
    summary+=$(printf '%-24s %s %6d s' "$name" "$result" $((SECONDS - start)))$'\n'
    echo "==> $name: $result after $((SECONDS - start)) s"
}

# Runs the selected steps, prints a summary, and fails if any step has failed.
finish_run() {
    local name background_steps=()
    local -A step_jobs=()
    for name in "${selected_steps[@]}"; do
        start_step "$name"
        if [[ ${step_commands[$name]} = when_idle\ * ]]; then
            background_steps+=("$name")
        else
            await_step "$name"
        fi
    done
    for name in "${background_steps[@]}"; do
        await_step "$name"
    done

    printf '==> summary\n%s' "$summary"
    [ "${#failed_steps[@]}" = 0 ] || fail "these steps failed, and their output is in $logs: ${failed_steps[*]}"
    echo "==> all passed in $SECONDS s"
}
