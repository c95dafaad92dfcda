# shellcheck shell=bash
# `set -e` ignores a failure left of `&&`, and a command that starts with `!`. This makes them end the script too.

# Prints the named functions, or all, with a check of the status after each such statement. In a condition, the check only
# passes the status on. Bash indents each block by four spaces, which shows where a statement ends.
print_with_checks() {
    declare -f "$@" | awk '
        heredoc_end != "" {
            print
            if ($0 == heredoc_end) heredoc_end = ""
            next
        }
        {
            line = line $0
            code = line
            gsub(/\\.|\047[^\047]*\047|"([^"\\]|\\.)*"/, "", code)
        }
        code ~ /[\047"]/ { line = line "\n"; next }
        code ~ /[^<]<<([^<]|$)/ && match(line, /[^<]<<-?\047?[A-Za-z_][A-Za-z0-9_]*/) {
            heredoc_end = substr(line, RSTART + 1, RLENGTH - 1)
            gsub(/[^A-Za-z0-9_]/, "", heredoc_end)
        }
        # Bash 5.2 drops the 1 of `1<>`.
        code ~ / <> / { gsub(/ <> /, " 1<> ", line) }
        {
            match(line, /^ */)
            depth = RLENGTH
            continues = code ~ /^ *(}|;;|(do|done|fi|else|elif|esac)([ ;]|$))/
            ended = continues ? depth + 4 : depth
            if (is_open[ended]) print "(exit $?)"
            is_open[ended] = 0
            print line
            line = ""
        }
        code ~ / && |(^ *|[(|&] )! / { is_open[depth] = 1 }
        END {
            if (line heredoc_end == "") exit
            print "strict.sh finds no end of this; simplify its quotes: " substr(line heredoc_end, 1, 80) >"/dev/stderr"
            # A syntax error, so that the first part cannot pass alone.
            print "fi fi\n}"
        }'
}

# Adds the checks to all functions that are defined so far.
check_every_statement() { eval "$(print_with_checks)"; }
