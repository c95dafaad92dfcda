# shellcheck shell=bash
# Sourced by tests/run and .ci/run: selects tests and reports times.

# Beside `-p PACKAGE`, these options keep the dependencies' features as in a workspace build.
workspace_features=(--package=kfs-tidy --features=kfs-tidy/workspace)

# The mounted tests that read the manual's pages.
page_tests='test(manual::) | test(the_outbox_recipe) | test(the_manuals_steps)'

# Prints the nextest filterset for a comma-separated list of tiers.
tier_filter() {
    local tier
    local -A listed filters
    for tier in quick ci long; do
        listed[$tier]="(none()$(sed -n "s/^$tier \(.*\)/ | test(\1)/p" tests/tiers.txt | tr -d '\n'))"
    done
    filters[long]=${listed[long]}
    filters[quick]="(${listed[quick]} | not (package(kfs-tests) & kind(test))) - ${listed[ci]} - ${listed[long]}"
    filters[ci]="all() - (${filters[quick]}) - ${listed[long]}"
    printf 'none()'
    for tier in ${1//,/ }; do printf ' | (%s)' "${filters[$tier]}"; done
}

# Fails unless each line of stdin is part of a test's name in the listing $1. The lines come from $2.
expect_tests() {
    local name tests
    tests=$(cut -d' ' -f2 "$1")
    while read -r name; do
        if ! grep -qF -e "$name" <<<"$tests"; then
            echo "No test matches '$name' in $2. Correct or remove the name." >&2
            return 1
        fi
    done
}

# find_targets METADATA PACKAGES [NAME...] prints `PACKAGE OPTION` for each test target whose source has a function or
# module with one of the names. It may print too many. An empty list of packages or names means all.
find_targets() {
    local metadata=$1 packages=$2 name package option source patterns=()
    shift 2
    for name in "${@-}"; do
        case $name in
        *::) name=${name%::} && patterns+=(-e "mod \w*${name##*:}\b" -e "\(\"\w*$name::") ;;
        *) patterns+=(-e "(fn |mod |\(\"\w+::)\w*${name##*:}") ;;
        esac
    done
    jq -r '.packages[] | select(.source == null) | .name as $package | .targets[] | select(.test)
        | "\($package) \(if .kind == ["test"] then "--test=" + .name else "--lib" end) \(.src_path)"' "$metadata" |
        while read -r package option source; do
            [[ -z $packages || " $packages " == *" $package "* ]] || continue
            ! grep -rqE --include='*.rs' "${patterns[@]}" "${source%/*}" || echo "$package $option"
        done
}

# The checks that need no build of kfs.
check_style() {
    cargo fmt --all --check && cargo tidy --quiet --locked
}

# Prints the package of each file on stdin, by cargo's metadata in $1. A file of the mounted tests gives `module NAME`
# instead, and a file outside the packages `pages`, `python` or `all`.
packages_of() {
    local file directories
    directories=$(jq -r '.workspace_root as $top | .packages[] | select(.source == null)
        | "\(.manifest_path | ltrimstr($top + "/") | rtrimstr("Cargo.toml")) \(.name)"' "$1" | LC_ALL=C sort -r)
    while read -r file; do
        case $file in
        mount/docs/python.md | mount/python/tests/*comparison.py | mount/python/tests/test_hdf5.py) echo python ci ;;
        mount/python/* | .python-version) echo python ;;
        mount/docs/spec/guarantees.md) echo module guarantees:: ;;
        tests/README.md | .github/* | .ci/*) ;;
        *.md | *.svg) echo pages ;;
        tests/run | tests/runner.sh | tests/tiers.txt) echo all ;;
        tests/mounted/main.rs) echo kfs-tests ;;
        tests/mounted/*)
            # A file without tests serves those of its parent.
            [[ $file != tests/mounted/*/* ]] || grep -qs '#\[.*test' "$file" || file=${file%/*}.rs
            sed -E 's,^tests/mounted/,module ,; s,\.[a-z]+$,/,; s,/,::,g' <<<"$file"
            ;;
        mount/examples/*) echo kfs-mount ;;
        *) awk -v file="$file" 'index(file, $1) == 1 { name = $2; exit } END { print name ? name : "all" }' <<<"$directories" ;;
        esac
    done | sort -u
}

# Turns the lines of packages_of into a filterset: tier quick of what depends on them, and changed mounted tests.
changed_filter() {
    local kind name affected='none()' modules='none()'
    while read -r kind name; do
        case $kind in
        module) modules+=" | test($name)" ;;
        pages) affected+=' | package(kfs-config)' modules+=" | $page_tests" ;;
        all) affected='all()' ;;
        kfs-*) affected+=" | rdeps(=$kind)" ;;
        esac
    done
    echo "(($affected) & ($(tier_filter quick)) | binary(mounted) & ($modules)) - binary(tidy)"
}

# The CPU seconds of the whole machine, because a shell's own count misses daemons.
cpu_seconds() {
    awk -v hz="$(getconf CLK_TCK)" '$1 == "cpu" { printf "%d", ($2 + $3 + $4 + $7 + $8) / hz }' /proc/stat
}

stage_times=()

# timed STAGE COMMAND... runs the command and records its times.
timed() {
    local start=$SECONDS cpu status=0 result=passed
    cpu=$(cpu_seconds)
    "${@:2}" || { status=$? && result=FAILED; }
    [ $status != 77 ] || result=SKIPPED
    stage_times+=("$1" $((SECONDS - start)) $(($(cpu_seconds) - cpu)) "$result")
    return $status
}

print_times() {
    echo
    printf '%-18s %8s %15s  %s\n' Stage 'Wall (s)' 'Machine CPU (s)' Result "${stage_times[@]}"
}

# Prints the slowest tests in the JUnit report $1.
print_slowest() {
    printf '\nSlowest tests, in seconds (%s has all):\n' "$1"
    sed -nE 's/.*<testcase name="([^"]*)" classname="([^"]*)".* time="([0-9.]*)".*/\3 \2 \1/p' "$1" |
        LC_ALL=C sort -rn | awk 'NR <= 20 { printf "%8.1f  %s %s\n", $1, $2, $3 }'
}
