# shellcheck shell=bash disable=SC2154
# PostgreSQL from the packages of this machine, with its own data folder. Existing clusters are not used.

# Prints the folder with the programs in POSTRIDER_POSTGRES_PROGRAMS, or else with those of the newest version.
postgres_programs() {
    local folder newest=
    for folder in "$(dirname "$(command -v initdb || echo /)")" /usr/lib/postgresql/*/bin "${POSTRIDER_POSTGRES_PROGRAMS:-/}"; do
        if [[ -x $folder/initdb ]]; then newest=$folder; fi
    done
    [[ -n $newest ]] && echo "$newest"
}

postgres_works() { postgres_programs >/dev/null || packages_work; }

postgres_install() {
    local settings=/etc/postgresql-common/createcluster.d/postrider.conf
    if postgres_programs >/dev/null; then return; fi
    packages_work || fail "PostgreSQL is missing; install it with your package manager"
    say "installing PostgreSQL"
    # The package would create a cluster and start it.
    mkdir -p "${settings%/*}"
    echo "create_main_cluster = false" >"$settings"
    apt_install postgresql || fail "apt-get cannot install PostgreSQL"
    rm "$settings"
}

# Replaces this shell by a program of PostgreSQL, which refuses to run as root. The user postgres may not
# enter the folders above the data, so the data is mounted elsewhere for it.
enter_postgres() {
    local program
    program=$(postgres_programs)/$1
    shift
    if [[ $EUID != 0 ]]; then
        PGDATA=$(root_of postgres)/data exec setsid "$program" "$@"
    fi
    # shellcheck disable=SC2016
    exec unshare --mount bash -euc '
        mount --bind "$1" /mnt; shift
        PGDATA=/mnt exec setsid setpriv --reuid=postgres --regid=postgres --init-groups "$@"
    ' enter_postgres "$(root_of postgres)/data" "$program" "$@"
}

create_cluster() {
    local root owner=()
    root=$(root_of postgres)
    [[ $EUID != 0 ]] || owner=(--owner=postgres --group=postgres)
    install --directory --mode=700 "${owner[@]}" "$root/data"
    (cd / && enter_postgres initdb --username=postgres --auth=trust --encoding=UTF8 --no-locale) \
        >"$(log_of postgres)" 2>&1 || {
        show_log postgres
        fail "initdb failed; see the log above"
    }
    "$project/scripts/lib/certificates" "$root/tls"
    install --mode=600 "${owner[@]}" "$root"/tls/server.{key,pem} "$root/data"
}

postgres_start() {
    ports_are_free "$amqp_port" || fail "PostgreSQL cannot start: another process has port $amqp_port"
    [[ -e $(root_of postgres)/data ]] || create_cluster
    # A killed server leaves it, and counts as running until its parent process has noticed the end.
    rm -f "$(root_of postgres)/data/postmaster.pid"
    say "starting PostgreSQL"
    (
        cd /
        enter_postgres postgres -c listen_addresses=127.0.0.1 -c port="$amqp_port" \
            -c unix_socket_directories= -c max_connections=500 \
            -c ssl=on -c ssl_cert_file=server.pem -c ssl_key_file=server.key
    ) </dev/null >>"$(log_of postgres)" 2>&1 9>&- &
    process=$!
    save_state postgres
    # It counts as running when it has entered the data folder.
    local tries=50
    while ((tries-- > 0)) && ! postgres_is_running && [[ -e /proc/$process ]]; do sleep 0.1; done
}

# Prints all processes of the cluster. They work in the data folder.
postgres_processes() {
    local folder
    for folder in /proc/[0-9]*; do
        if [[ $folder/cwd -ef $(root_of postgres)/data ]]; then echo "${folder#/proc/}"; fi
    done
}

postgres_is_running() { [[ -n $process && /proc/$process/cwd -ef $(root_of postgres)/data ]]; }

# SIGINT ends connections, so that the shutdown does not wait for clients.
postgres_stop() {
    postgres_is_running || return 0
    kill -INT "$process"
    while postgres_is_running; do sleep 0.05; done
}

postgres_kill() {
    local each
    for each in $(postgres_processes); do kill -KILL "$each" 2>/dev/null || true; done
    while [[ -n $(postgres_processes) ]]; do sleep 0.05; done
}

postgres_clear() {
    postgres_kill
    rm -rf "$(root_of postgres)" "$(log_of postgres)"
}

postgres_certificates() { echo "$(root_of postgres)/tls"; }
postgres_log() { cat "$(log_of postgres)"; }
postgres_ctl() { fail "PostgreSQL has no control tool; use psql with the URL of: scripts/brokers env"; }

# Prints the strings that the server sends after a login. An error begins with E.
postgres_greeting() (
    exec 3<>"/dev/tcp/127.0.0.1/$amqp_port" || exit 1
    # The login, and the message that ends the connection.
    printf '\x00\x00\x00\x17\x00\x03\x00\x00user\x00postgres\x00\x00X\x00\x00\x00\x04' >&3
    timeout 5 cat <&3 | tr '\0' '\n'
) 2>/dev/null
