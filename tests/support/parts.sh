# Sourced by tests/run after tools.sh: runs named parts, goes on after a failure, and prints a table of the results.

declare -A PART_NEEDS=() PART_COMMAND=() PART_RESULT=() PART_SECONDS=()
PARTS_DEFINED=()
PARTS_PLANNED=()
PARTS_RUN=()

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

# Runs a part and records its result. Never call this or `run_parts` in a condition, or before `||` or `&&`: bash would
# ignore `set -e` in the part, and only its last command could fail it.
run_part() {
    local name="$1" needed code began=$SECONDS
    PARTS_RUN+=("$name")
    PART_SECONDS[$name]=0
    for needed in ${PART_NEEDS[$name]}; do
        if [ "${PART_RESULT[$needed]}" != passed ]; then
            PART_RESULT[$name]="not run (needs $needed)"
            return
        fi
    done
    printf '== %s (%d s): %s\n' "$name" "$SECONDS" "${PART_COMMAND[$name]}"
    set +e
    (
        set -e
        eval "${PART_COMMAND[$name]}"
    )
    code=$?
    set -e
    PART_SECONDS[$name]=$((SECONDS - began))
    if [ $code -eq 0 ]; then
        PART_RESULT[$name]=passed
    else
        PART_RESULT[$name]="FAILED (exit code $code)"
        echo "== $name: ${PART_RESULT[$name]}"
    fi
}

# Prints the table, and exits with 1 unless all parts passed.
report_parts() {
    local name others=()
    printf '\n%-20s %7s  %s\n' part seconds result
    for name in "${PARTS_RUN[@]}"; do
        printf '%-20s %7d  %s\n' "$name" "${PART_SECONDS[$name]}" "${PART_RESULT[$name]}"
        if [ "${PART_RESULT[$name]}" != passed ]; then others+=("$name"); fi
    done
    [ ${#others[@]} -eq 0 ] || fail "FAILED after $SECONDS s; to repeat what did not pass, run: $0 part ${others[*]}"
    echo "$0: all passed in $SECONDS s"
}

# Runs these parts and those that they need, and reports the results.
run_parts() {
    local name
    # Otherwise an interrupt that a test catches would end only the current part.
    trap 'exit 130' INT
    for name; do plan_part "$name"; done
    # Everything is installed before anything else runs, so that a missing tool is noticed in the first minute.
    for name in "${PARTS_PLANNED[@]}"; do
        if [[ "$name" == install-* ]]; then run_part "$name"; fi
    done
    for name in "${PARTS_PLANNED[@]}"; do
        if [[ "$name" != install-* ]]; then run_part "$name"; fi
    done
    report_parts
}
