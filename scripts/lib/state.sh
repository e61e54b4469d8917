# shellcheck shell=bash disable=SC2034
# State that is kept between runs: how each broker is run, its ports and its process.

known_versions=(4.3 4.0)
# Other AMQP 1.0 brokers: an old RabbitMQ with a plugin, and the example broker of Qpid Proton.
foreign_versions=(3.10 proton)
# Three nodes, so that a majority remains when one stops.
cluster_versions=(cluster)
# A second RabbitMQ 4.3, which tests can stop without disturbing others.
spare_versions=(spare)
# Not a broker, but the tests use it in the same way.
database_versions=(postgres)
state_folder=${XDG_CACHE_HOME:-$HOME/.cache}/postrider/brokers

name_of() {
    case $1 in
        proton) echo "Qpid Proton" ;;
        postgres) echo "PostgreSQL" ;;
        pgbouncer) echo "PgBouncer" ;;
        nats) echo "NATS" ;;
        nats-cluster) echo "NATS cluster" ;;
        *) echo "RabbitMQ $1" ;;
    esac
}

# The installation folder, also the prefix of other files of the broker.
root_of() {
    case $1 in
        proton | postgres | pgbouncer | nats*) echo "$state_folder/$1" ;;
        *) echo "$state_folder/rabbitmq-$1" ;;
    esac
}

state_file() { echo "$(root_of "$1").state"; }
log_of() { echo "$(root_of "$1").log"; }

# Sets `way`, the ports and `process`. Fails if the broker was not started. Servers other than RabbitMQ have only `amqp_port`.
load_state() {
    way='' amqp_port='' amqps_port='' management_port='' distribution_port='' epmd_port='' process=''
    [[ -e $(state_file "$1") ]] || return 1
    # shellcheck disable=SC1090
    source "$(state_file "$1")"
}

save_state() {
    local file name
    file=$(state_file "$1")
    for name in way amqp_port amqps_port management_port distribution_port epmd_port \
        process; do
        printf '%s=%q\n' "$name" "${!name:-}"
    done >"$file.new"
    mv "$file.new" "$file"
}

# Only one command at a time may start or stop brokers. Background processes must close descriptor
# 9, which holds the lock.
lock_state() {
    command -v flock >/dev/null || fail "flock is missing; it is part of util-linux"
    mkdir -p "$state_folder"
    exec 9>"$state_folder/lock"
    if ! flock --nonblock 9; then
        say "waiting for another scripts/brokers"
        flock --timeout 900 9 || fail "another scripts/brokers is still running after 15 minutes"
    fi
}

port_is_free() { ! (: <>"/dev/tcp/127.0.0.1/$1") 2>/dev/null; }

ports_are_free() {
    local port
    for port; do port_is_free "$port" || return 1; done
}

declare -A digit_of=([4.3]=3 [4.0]=0 [3.10]=1 [proton]=2 [cluster]=4 [postgres]=5 [spare]=6 [pgbouncer]=7 [nats]=8 [nats-cluster]=9)

# Avoids RabbitMQ's default ports. Each broker has its own last digit, and a taken port moves all by
# ten, so brokers never compete for a port.
choose_ports() {
    local offset digit=${digit_of[$1]}
    for offset in {0..200..10}; do
        amqp_port=$((5690 + digit + offset))
        amqps_port=$((7690 + digit + offset))
        management_port=$((15690 + digit + offset))
        distribution_port=$((25690 + digit + offset))
        epmd_port=$((4690 + digit + offset))
        if ports_are_free "$amqp_port" "$amqps_port" "$management_port" "$distribution_port" \
            "$epmd_port"; then
            return
        fi
    done
    fail "no free ports for $(name_of "$1") from 5690 to 5890"
}
