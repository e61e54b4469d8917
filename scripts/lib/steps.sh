# shellcheck shell=bash disable=SC2034,SC2154 # scripts/test uses `tiers`, and sets `without_root` and `left_out`.
# The steps of scripts/test. Each runs in a shell of its own, and can run alone.

declare -A tiers=(
    [ci]="checks build readme workspace servers cluster"
    [full]="seeds patterns load faults programs campaigns kills other-servers newest-postgres oldest-nats valkey recipes timed later-date failover features packages"
    [soak]="sizes simulation rabbitmq-4-0 long-campaigns other-builds rivals advisories"
)

list_step() {
    case $1 in
        readme) list_without_servers "$(default_packages)" ;;
        workspace) list_without_servers "not ($(default_packages))" ;;
        other-servers) list "$1" && list both-versions ;;
        timed) list "$1" && list drills ;;
        *) if grep --quiet "^\[profile.$1\]" .config/nextest.toml; then list "$1"; fi ;;
    esac
}

# ci

step_checks() { scripts/check; }

step_build() {
    check_features
    build
    # The profiles that are missing here repeat tests under other conditions.
    check_profiles "servers cluster" "patterns load faults programs campaigns kills other-servers drills failover rabbitmq-4-0"
}

# The README's command. The timeout ends a test that hangs.
step_readme() {
    cargo test --quiet --locked --no-run
    timeout --foreground 30m cargo test --no-fail-fast -- --quiet
}

# What else needs no server. Many of these tests wait for programs, so nextest runs them together.
step_workspace() {
    run_without_servers "not ($(default_packages))"
    # The step before has run the examples of these two, which take the longest.
    cargo test --quiet --workspace --locked --doc --exclude postrider --exclude postrider-patterns
}

step_servers() {
    start 4.3 spare postgres nats
    POSTRIDER_CRASH_SECONDS=5 run servers
}

step_cluster() {
    start 4.3 cluster
    run cluster
}

# full

step_seeds() {
    POSTRIDER_SIMULATION_SEEDS=rest cargo test --quiet --workspace --locked --test simulation
    POSTRIDER_ALL_SAGA_FAILURES=yes cargo test --quiet --workspace --locked --test guides -- examples::
}

step_patterns() {
    start 4.3 postgres nats
    run patterns
}

step_load() {
    start 4.3 postgres nats
    POSTRIDER_DIFFERENTIAL_PROGRAMS=100 run load
}

step_faults() {
    start 4.3 spare postgres nats
    run faults
}

step_programs() {
    provide POSTRIDER_ASYNCAPI scripts/asyncapi-validator
    provide POSTRIDER_PRODUCERS scripts/producers
    start 4.3 postgres nats
    run programs
}

step_campaigns() {
    [[ $without_root ]] || install_package faketime faketime
    start 4.3 postgres nats
    POSTRIDER_CRASH_SECONDS=5 run campaigns
}

step_kills() {
    start 4.3 spare postgres
    POSTRIDER_CRASH_SERVERS=yes POSTRIDER_CRASH_SECONDS=60 run kills
}

step_other-servers() {
    # These examples of the documentation connect to PostgreSQL. They are compiled when they run, so the brokers start later.
    (start postgres; cargo test --quiet --locked --workspace --features postrider-store-postgres/live-broker --doc -- store-postgres)
    start 4.3 4.0 3.10 proton postgres pgbouncer
    POSTRIDER_DIFFERENTIAL_PROGRAMS=100 run other-servers
    run both-versions
}

step_newest-postgres() {
    local filter=()
    # The tests of the manual's recipes need the program of PgBouncer.
    start postgres pgbouncer
    [[ ! $without_root ]] || filter=(--filterset 'not test(/tag_pgbouncer::/)')
    POSTRIDER_DIFFERENTIAL_PROGRAMS=100 scripts/newest-postgres cargo nextest run "${nextest[@]}" --profile newest-postgres \
        "${filter[@]}" --test store_behaviour --test server --test postgres_behaviour --test postgres_server
}

step_oldest-nats() {
    start nats
    provide POSTRIDER_NATS_SERVER scripts/oldest-nats
    run oldest-nats
}

step_valkey() {
    local package=(--quiet --manifest-path dev/valkey/Cargo.toml)
    command -v valkey-server >/dev/null || from_conda valkey-server ||
        { echo "valkey-server is missing; install it, or micromamba" >&2; return 1; }
    cp Cargo.lock dev/valkey/
    (use_folder_of_checks && cargo clippy "${package[@]}" --lib --test behaviour --test server --test shop -- -D warnings)
    cargo test "${package[@]}" --target-dir "${CARGO_TARGET_DIR:-target}" --no-fail-fast
}

step_recipes() {
    local output=(--target-dir "${CARGO_TARGET_DIR:-target}") recipes=(--quiet --manifest-path dev/recipes/Cargo.toml)
    install_package pg_config libpq-dev
    cp Cargo.lock dev/recipes/sea-orm/
    (use_folder_of_checks && cargo clippy "${recipes[@]}" --all-targets --no-deps -- -D warnings)
    start postgres
    cargo test --quiet --manifest-path dev/recipes/sea-orm/Cargo.toml "${output[@]}"
    cargo test "${recipes[@]}" "${output[@]}" --no-fail-fast
}

step_timed() {
    [[ $without_root ]] || { install_package chromedriver chromium chromium-driver && install_nginx; }
    start 4.3 spare postgres nats
    POSTRIDER_TIMED=1 cargo test --quiet --workspace --locked --test service -- --test-threads=1 memory::admin::
    POSTRIDER_TIMED=1 run timed
    POSTRIDER_DRILL_SECONDS=15 run drills
}

# Only the tests run under faketime. It hangs the compiler, and NATS ignores it.
step_later-date() {
    local host
    install_package faketime faketime
    start 4.3 postgres nats
    host=$(rustc --print host-tuple | tr 'a-z.-' 'A-Z__')
    export "CARGO_TARGET_${host}_RUNNER=faketime -m --exclude-monotonic -f +400d"
    step_readme
    run_without_servers "not ($(default_packages))"
    run later-date
}

step_failover() {
    start cluster nats
    POSTRIDER_CLUSTER_SCENARIOS="kill-3 rolling-restart freeze partition" run failover
}

# Any build of the whole workspace has TLS, metrics and traces, because some member enables them.
step_features() {
    install_crate cargo-hack
    use_folder_of_checks
    cargo hack check --quiet --locked --each-feature --exclude-all-features --package postrider --package postrider-testkit
    names_missing_features
    cargo hack check --quiet --locked --package postrider-examples --package postrider-benches
    cargo test --quiet --locked --package postrider-amqp --lib refuses_encryption
    RUSTDOCFLAGS="-D warnings" cargo doc --quiet --locked --workspace --all-features --no-deps
    build_as_on_docs_rs
}

# A program that imports an optional part without its feature must be told which one to enable.
names_missing_features() {
    local project=$CARGO_TARGET_DIR/missing-features errors feature
    mkdir -p "$project/src"
    cp Cargo.lock "$project"
    cat >"$project/Cargo.toml" <<END
package = { name = "missing-features", edition = "2024" }
workspace = {}
dependencies = { postrider.path = "$PWD/postrider", postrider-testkit.path = "$PWD/testkit" }
END
    echo 'use {postrider::{StreamSender, routing::Router}, postrider_testkit::{behaviour, mock}};' >"$project/src/lib.rs"
    errors=$(cargo check --quiet --manifest-path "$project/Cargo.toml" 2>&1) || true
    for feature in routing streaming conformance mock; do
        [[ $errors == *"gated behind the \`$feature\` feature"* ]] || { echo "$errors"$'\n'"no error names '$feature'" && return 1; }
    done
}

# Warnings are allowed, as on docs.rs: each nightly can add lints.
build_as_on_docs_rs() {
    local target=$CARGO_TARGET_DIR/docs-rs
    rustc +nightly --version || rustup toolchain install nightly --profile minimal
    RUSTDOCFLAGS="--cfg docsrs" cargo +nightly doc --quiet --locked --workspace --lib --all-features --no-deps --target-dir "$target"
    grep --quiet --recursive 'Available on .*crate feature' "$target/doc/postrider" ||
        { echo "the documentation of postrider marks no features" >&2; return 1; }
}

step_packages() {
    use_folder_of_checks
    scripts/check-packages
}

# soak

step_sizes() {
    export POSTRIDER_{FUZZ,HOSTILE}_SECONDS=60 POSTRIDER_{FUZZ,COPIES}_SEED=new POSTRIDER_SAGA_RUNS=10000 \
        POSTRIDER_STREAM_MIB=1024 POSTRIDER_DELAYED_TASKS=100000 POSTRIDER_EVENTS=1000000
    cargo test --workspace --locked --no-fail-fast -- --quiet
    start 4.3 postgres nats
    run sizes
}

step_simulation() {
    POSTRIDER_SIMULATION_SEEDS=1000 POSTRIDER_SIMULATION_REPEATS=200 \
        cargo test --quiet --locked --profile simulation --package postrider-simulation -- --nocapture --test-threads=1
}

step_rabbitmq-4-0() {
    start 4.0
    run rabbitmq-4-0
}

step_long-campaigns() {
    build
    if [[ $without_root ]]; then echo scripts/cluster-campaign >>"$left_out"; else scripts/cluster-campaign; fi
    start 4.3 postgres nats
    scripts/crash-campaign
}

# The tests without optional features.
step_other-builds() {
    local features packages=(--package=quickstart --package=postrider-patterns)
    features=$(cargo tree "${packages[@]}" --prefix none --format '{p} [{f}]')
    if grep --extended-regexp '^postrider.*\[.*(tls|metrics|opentelemetry)' <<<"$features"; then
        echo "a dependency of these tests enables an optional feature" && return 1
    fi
    cargo test --locked "${packages[@]}" --no-fail-fast --bins --test demo --test messaging --test telemetry -- --quiet
}

step_rivals() {
    local smoke=(cargo test --quiet --locked --workspace --features postrider-benches/live-broker --test smoke)
    local manifest
    for manifest in dev/benches/rivals{,/awa,/entities}/Cargo.toml; do
        (use_folder_of_checks && cargo clippy --quiet --locked --manifest-path "$manifest" \
            --target-dir "$CARGO_TARGET_DIR/rivals" -- -D warnings)
    done
    cargo test --quiet --locked --package postrider-benches --lib
    "${smoke[@]}" --no-run
    start 4.3 postgres nats
    "${smoke[@]}"
}

# Downloads the database of RustSec. A new advisory can fail it on any day, so no change or release waits for it.
step_advisories() {
    install_crate cargo-deny
    cargo deny --all-features check advisories
}
