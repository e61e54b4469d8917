# shellcheck shell=bash disable=SC2154 # scripts/test sets `without_root`, `reports` and `left_out`.
# Starts the servers of a step, and runs or lists the profiles of .config/nextest.toml.

nextest=(--workspace --locked --user-config-file=none)

# What needs root on Debian.
servers_of_root=' 3.10 proton cluster pgbouncer '
tests_of_root='test(/tag_(foreign|pgbouncer|own_postgres|shifted_clock|browser|root|small_disk)::|^cluster::tag_cluster|fault=NodeOutage/)
    | test(/no_job_stops_in_silence|ends_as_process_one/)'

# Sets `targets` to the options of Cargo that select the test targets with `test = false`. Their tests need servers, or wait long.
find_server_targets() {
    local found
    found=$(cargo metadata --no-deps --format-version=1 | python3 -c 'import json, sys
targets = [target for package in json.load(sys.stdin)["packages"] for target in package["targets"]]
print(*sorted({"--test=" + it["name"] for it in targets if it["kind"] == ["test"] and not it["test"]}))')
    read -ra targets <<<"$found"
}

# Prints the filter of nextest for the packages that `cargo test` tests.
default_packages() {
    cargo metadata --no-deps --format-version=1 | python3 -c 'import json, sys
metadata = json.load(sys.stdin)
names = [it["name"] for it in metadata["packages"] if it["id"] in metadata["workspace_default_members"]]
print(*(f"package(={name})" for name in names), sep=" | ")'
}

# list_without_servers FILTER and run_without_servers FILTER select among the tests of `cargo test --workspace`.
list_without_servers() { cargo nextest list "${nextest[@]}" --cargo-quiet --message-format=oneline --filterset "$1"; }

run_without_servers() { half=default run_half workspace --filterset "$1"; }

# in_both_halves COMMAND... calls nextest for the tests that `cargo test --workspace` ignores, and then for the targets that it
# does not build. No option of Cargo selects both. `--test` goes by the name, so the two kinds must not share one.
in_both_halves() {
    local status=0
    half=ignored "$@" --run-ignored=only || status=$?
    half=targets "$@" --run-ignored=all "${targets[@]}" || status=$?
    return "$status"
}

# list PROFILE [OPTION]... prints the target and the name of each test.
list() { in_both_halves cargo nextest list "${nextest[@]}" --cargo-quiet --message-format=oneline --profile "$@"; }

# run PROFILE [OPTION]... keeps the duration of each test in `reports`.
run() {
    local filter=() tests
    # One of the halves may be empty.
    tests=$(list "$1")
    [[ $tests ]] || { echo "the profile $1 has no tests" && return 1; }
    if [[ $without_root ]]; then
        list "$1" --filterset "$tests_of_root" >>"$left_out"
        filter=(--filterset "not ($tests_of_root)")
    fi
    in_both_halves run_half "$@" "${filter[@]}"
}

run_half() {
    local status=0
    cargo nextest run "${nextest[@]}" --cargo-quiet --no-tests=pass --profile "$@" || status=$?
    mv "target/nextest/$1/junit.xml" "$reports/$1-$half.xml"
    return "$status"
}

# Compiles everything that tests need, so that no compiler runs beside a server.
build() {
    local exports
    cargo test --quiet --workspace --locked --no-run
    cargo test --quiet --workspace --locked --no-run "${targets[@]}"
    exports=$(scripts/old-program env)
    eval "$exports"
    provide POSTRIDER_PYTHON scripts/python
}

# Fails if `cargo test` gives a package other features than the whole workspace does, because ci would then compile twice.
check_features() {
    local features=(cargo tree --locked --prefix=none --format='{p} [{f}]') own all
    own=$("${features[@]}" | sed 's/ (\*)$//' | sort -u)
    all=$("${features[@]}" --workspace | sed 's/ (\*)$//' | sort -u)
    ! comm -23 <(echo "$own") <(echo "$all") | grep . ||
        { echo "the whole workspace enables more features of these; add them to dev/features/Cargo.toml" && return 1; }
}

# provide VARIABLE COMMAND... exports what the command prints.
provide() {
    local value
    value=$("${@:2}")
    export "$1=$value"
}

# All tests share one session, and with it the share of one connection of PostgreSQL. They get that of a broker.
raise_priority() { { read -r _ _ usual_priority </proc/self/autogroup && echo -10 >/proc/self/autogroup; } 2>/dev/null || true; }

restore_priority() { { [[ ! ${usual_priority:-} ]] || echo "$usual_priority" >/proc/self/autogroup; } 2>/dev/null || true; }

# start SERVER... builds the tests, and starts servers until the step ends. Those that already run are used and kept.
start() {
    local server exports needed=()
    started=()
    for server; do
        if [[ $servers_of_root == *" $server "* ]]; then
            [[ ! $without_root ]] || continue
            ((EUID == 0)) || { echo "the server $server needs root on Debian; leave its tests out with --without-root" && exit 1; }
        fi
        needed+=("--version=$server")
        scripts/brokers env "--version=$server" >/dev/null 2>&1 || started+=("--version=$server")
    done
    build
    trap 'restore_priority; ((${#started[@]} == 0)) || scripts/brokers down "${started[@]}"' EXIT
    # With more schedulers, the brokers would take the cores from the tests.
    if (($(nproc) <= 2)); then export POSTRIDER_BROKER_THREADS=1 && raise_priority; fi
    scripts/brokers up "${needed[@]}" >/dev/null
    exports=$(scripts/brokers env "${needed[@]}")
    eval "$exports"
}

# Prints each pair of a transport and a kind of fault that occurs in a list of tests.
fault_pairs() { awk '{ for (i = 3; i <= NF; i++) if (sub(/^fault=/, "", $i)) { sub(/\]/, "", $i); print $1, $i } }' | sort -u; }

# check_profiles "PROFILES OF CI" "OTHER PROFILES" fails unless each test with servers is in exactly one of them, ci has each
# kind of fault on each transport, and each pattern of the configuration still matches a test.
check_profiles() {
    local profile pattern all ci others
    all=$(list default)
    ci=$(for profile in $1; do list "$profile"; done)
    others=$(for profile in $2; do list "$profile"; done)
    diff <(sort <<<"$all") <(sort <<<"$ci"$'\n'"$others") ||
        { echo ".config/nextest.toml: tests with < are in no profile, those with > in two" && return 1; }
    diff <(fault_pairs <<<"$all") <(fault_pairs <<<"$ci") ||
        { echo ".config/nextest.toml: ci needs a test of each of these faults" && return 1; }
    all=$(cut -d' ' -f2- <<<"$all")
    while read -r pattern; do
        grep --quiet --perl-regexp -- "$pattern" <<<"$all" || { echo ".config/nextest.toml: no test matches $pattern" && return 1; }
    done < <(grep --only-matching --perl-regexp 'test\(/\K.*?(?=/\))' .config/nextest.toml)
}
