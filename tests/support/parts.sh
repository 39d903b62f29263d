# Sourced by tests/run after tools.sh: runs named parts, goes on after a failure, and prints a table of the results.

declare -A PART_NEEDS=() PART_COMMAND=() PART_RESULT=() PART_SECONDS=()
PARTS_DEFINED=()
PARTS_PLANNED=()
PARTS_RUN=()
# A tier may name one part that runs in the background, and the parts that may run meanwhile. Any other part waits for it.
BACKGROUND_PART=
CONCURRENT_PARTS=()
BACKGROUND_PID=

# define NAME NEEDS COMMAND: defines a part. NEEDS names the parts that must pass first, separated by spaces. COMMAND is
# shell code, which runs in a subshell and ends at its first failing command.
define() {
    PARTS_DEFINED+=("$1")
    PART_NEEDS[$1]="$2"
    PART_COMMAND[$1]="$3"
}

list_parts() {
    local name
    for name in "${PARTS_DEFINED[@]}"; do
        printf '%-20s %s\n' "$name" "${PART_COMMAND[$name]}"
    done
}

# Adds a part to the plan, after the parts that it needs.
plan_part() {
    local needed
    [ -n "${PART_COMMAND[$1]:-}" ] || fail "unknown part $1: \`$0 part\` lists the parts"
    if [[ " ${PARTS_PLANNED[*]} " == *" $1 "* ]]; then return; fi
    for needed in ${PART_NEEDS[$1]}; do plan_part "$needed"; done
    PARTS_PLANNED+=("$1")
}

# Runs the command of a part, and writes its exit code and its seconds to a file. Never call this or its callers in a
# condition, or before `||` or `&&`: bash would ignore `set -e` in the part, and only its last command could fail it.
execute_part() {
    local began=$SECONDS
    set +e
    (
        set -e
        # tools.sh and skips.py append the reason for each skip to this file, one per line.
        export HAMSTER_TEST_SKIPS="$PART_FILES/$1.skips"
        eval "${PART_COMMAND[$1]}"
    )
    echo "$? $((SECONDS - began))" >"$PART_FILES/$1.result"
    set -e
}

record_result() {
    local name="$1" code seconds
    read -r code seconds <"$PART_FILES/$name.result"
    PART_SECONDS[$name]=$seconds
    if [ "$code" -eq 0 ]; then
        PART_RESULT[$name]=passed
    else
        PART_RESULT[$name]="FAILED (exit code $code)"
        echo "== $name: ${PART_RESULT[$name]}"
    fi
}

start_background_part() {
    local log="$PART_FILES/$BACKGROUND_PART.log"
    echo "$BACKGROUND_PART runs in the background, and writes to $log"
    # Job control gives the part its own process group. Without it, the part and its servers would also ignore SIGINT.
    set -m
    execute_part "$BACKGROUND_PART" </dev/null >"$log" 2>&1 &
    BACKGROUND_PID=$!
    set +m
}

finish_background_part() {
    if [ -z "$BACKGROUND_PID" ]; then return; fi
    printf '== %s (%d s): waiting for its output\n' "$BACKGROUND_PART" "$SECONDS"
    wait "$BACKGROUND_PID"
    BACKGROUND_PID=
    cat "$PART_FILES/$BACKGROUND_PART.log"
    record_result "$BACKGROUND_PART"
}

# Interrupts the background part, gives it a minute to clean up and to list its failures, and prints its output.
stop_background_part() {
    local deadline=$((SECONDS + 60))
    # A second Ctrl-C must not end the runner, because the terminal does not reach the part's process group.
    # The first one may have ended the reader of the runner's output.
    trap '' INT PIPE
    kill -INT -- "-$BACKGROUND_PID" 2>/dev/null
    echo "waiting up to a minute for $BACKGROUND_PART to stop"
    while kill -0 -- "-$BACKGROUND_PID" 2>/dev/null; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            kill -KILL -- "-$BACKGROUND_PID"
            echo "killed $BACKGROUND_PART, which may have left test data, loop devices and frozen file systems behind" >&2
            break
        fi
        sleep 0.2
    done
    cat "$PART_FILES/$BACKGROUND_PART.log"
}

clean_up_parts() {
    # The cleanup goes on after an error, such as a write to a closed pipe.
    set +e
    if [ -n "$BACKGROUND_PID" ]; then stop_background_part; fi
    rm -r "$PART_FILES"
}

# Runs a part, unless one that it needs has not passed.
run_part() {
    local name="$1" needed
    if [[ " ${CONCURRENT_PARTS[*]} " != *" $name "* ]]; then finish_background_part; fi
    PARTS_RUN+=("$name")
    PART_SECONDS[$name]=0
    for needed in ${PART_NEEDS[$name]}; do
        if [ "${PART_RESULT[$needed]}" != passed ]; then
            PART_RESULT[$name]="not run (needs $needed)"
            return
        fi
    done
    printf '== %s (%d s): %s\n' "$name" "$SECONDS" "${PART_COMMAND[$name]}"
    if [ "$name" = "$BACKGROUND_PART" ]; then
        start_background_part
    else
        execute_part "$name"
        record_result "$name"
    fi
}

# Prints the table, and exits with 1 if a part failed or could not run.
report_parts() {
    local name result others=() incomplete=()
    printf '\n%-20s %7s  %s\n' part seconds result
    for name in "${PARTS_RUN[@]}"; do
        result="${PART_RESULT[$name]}"
        if [ "$result" != passed ]; then
            others+=("$name")
        elif [ -e "$PART_FILES/$name.skips" ]; then
            result="left out: $(<"$PART_FILES/$name.skips")"
            result="${result//$'\n'/; }"
            incomplete+=("$name")
        fi
        printf '%-20s %7d  %s\n' "$name" "${PART_SECONDS[$name]}" "$result"
    done
    [ ${#others[@]} -eq 0 ] || fail "FAILED after $SECONDS s; to repeat what did not pass, run: $0 part ${others[*]}"
    if [ ${#incomplete[@]} -eq 0 ]; then
        echo "$0: all passed in $SECONDS s"
    else
        echo "$0: nothing failed in $SECONDS s, but these parts left out checks: ${incomplete[*]}"
    fi
}

# Runs these parts and those that they need, and reports the results.
run_parts() {
    local name
    # Otherwise an interrupt that a test catches would end only the current part.
    trap 'exit 130' INT
    for name; do plan_part "$name"; done
    PART_FILES="$(mktemp -d)"
    trap clean_up_parts EXIT
    # Everything is installed before anything else runs, so that a missing tool is noticed in the first minute.
    for name in "${PARTS_PLANNED[@]}"; do
        if [[ "$name" == install-* ]]; then run_part "$name"; fi
    done
    for name in "${PARTS_PLANNED[@]}"; do
        if [[ "$name" != install-* ]]; then run_part "$name"; fi
    done
    finish_background_part
    report_parts
}
