# shellcheck shell=bash
# `set -e` ignores a failure left of `&&`, and a command that starts with `!`. This makes them end the script too.

# Prints the named functions, or all, with a check of the status after each such statement. In a condition, the check only
# passes the status on. Bash prints a statement's first and last line with the same indentation, and ends it with `;`
# unless it is the last of a group.
print_with_checks() {
    declare -f "$@" | awk '
        { match($0, /^ */); depth = RLENGTH }
        is_open[depth + 4] && /^ +(}|;;)/ { print "(exit $?)" }
        { print; is_open[depth + 4] = 0 }
        / && |^[ (]*! / { is_open[depth] = 1 }
        is_open[depth] && /;$/ && !/(^|[ (])for [A-Za-z_]+ in / { print "(exit $?);"; is_open[depth] = 0 }'
}

# Adds the checks to all functions that are defined so far.
check_every_statement() { eval "$(print_with_checks)"; }
