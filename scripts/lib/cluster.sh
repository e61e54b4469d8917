# shellcheck shell=bash disable=SC2154
# A cluster of three RabbitMQ 4.3 nodes, and faults of each node. Node 1 is run like any other broker, and alone has TLS
# and the management API. The functions expect the state of `cluster` to be loaded.

nodes=(1 2 3)
partition_table=postrider_cluster

node_name() { echo "prcluster${1#1}@localhost"; }
node_amqp_port() { echo $((amqp_port + 300 * ($1 - 1))); }
node_distribution_port() { echo $((distribution_port + ($1 > 1 ? 1000 * $1 : 0))); }

node_log() {
    if (($1 == 1)); then log_of cluster; else echo "$(root_of cluster)/var/log/rabbitmq/node$1.log"; fi
}

# The file exists while a fault lasts that `up` and `down` must end.
fault_file() { echo "$(root_of cluster)/var/lib/rabbitmq/$1"; }

# Each node connects to the others from an address of its own, by which a partition recognises its packets.
node_source() { echo "127.86.94.$1"; }

node_erlang_arguments() {
    local source
    source=$(node_source "$1")
    echo "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=$distribution_on_loopback $schedulers" \
        "-kernel inet_dist_connect_options [{ip,{${source//./,}}}]"
}

cluster_hosts() {
    local node hosts=
    for node in "${nodes[@]}"; do hosts+=,127.0.0.1:$(node_amqp_port "$node"); done
    echo "${hosts#,}"
}

# Replaces this shell by a command that addresses a node.
enter_node() {
    local node=$1
    shift
    enter_chroot cluster env RABBITMQ_NODENAME="$(node_name "$node")" "$@"
}

# Prints the process of a node if it runs. Command-line tools have the same environment, but do not boot a broker.
node_process() {
    local process name
    name=$(node_name "$1")
    for process in $(processes_inside "$(root_of cluster)"); do
        if [[ $(cat "/proc/$process/comm" 2>/dev/null) == beam.smp ]] &&
            grep --quiet --no-messages --null-data --line-regexp boot "/proc/$process/cmdline" &&
            grep --quiet --no-messages --text "RABBITMQ_NODENAME=$name" "/proc/$process/environ"; then
            echo "$process"
        fi
    done
}

signal_node() {
    local process
    process=$(node_process "$2")
    [[ -n $process ]] || fail "node $2 of the cluster is not running"
    kill "-$1" "$process"
}

# --- Starting and stopping

launch_node() {
    local node=$1 etc
    if [[ -n $(node_process "$node") ]]; then return; fi
    if ((node == 1)); then
        packages_start cluster
        return
    fi
    etc=$(root_of cluster)/etc/rabbitmq
    echo '[].' >"$etc/member_plugins"
    {
        # Without the settings for the management, TLS and tokens.
        grep --invert-match --extended-regexp '^(management|ssl_|auth_backends|auth_oauth2|log.console.level)' \
            "$project/scripts/lib/rabbitmq.conf"
        echo "listeners.tcp.1 = 127.0.0.1:$(node_amqp_port "$node")"
        echo "cluster_formation.peer_discovery_backend = classic_config"
        echo "cluster_formation.classic_config.nodes.1 = $(node_name 1)"
    } >"$etc/member$node.conf"
    (
        ulimit -n 65536 2>/dev/null || true
        enter_node "$node" "$(node_erlang_arguments "$node")" \
            RABBITMQ_NODE_PORT="$(node_amqp_port "$node")" \
            RABBITMQ_DIST_PORT="$(node_distribution_port "$node")" \
            RABBITMQ_CONFIG_FILE="/etc/rabbitmq/member$node.conf" \
            RABBITMQ_ENABLED_PLUGINS_FILE=/etc/rabbitmq/member_plugins setsid rabbitmq-server
    ) </dev/null >>"$(node_log "$node")" 2>&1 9>&- &
}

# A node opens its listeners after it has joined.
await_node() {
    local node=$1 deadline=$((SECONDS + seconds_to_answer)) port
    port=$(node_amqp_port "$node")
    until amqp_port=$port amqp_answers; do
        ((SECONDS < deadline)) || fail "node $node did not answer within $seconds_to_answer s; see:" \
            "scripts/brokers log --version cluster --node $node"
        sleep 0.3
    done
    ((node != 1)) || wait_until_it_answers cluster
}

cluster_start() {
    launch_node "$1"
    await_node "$1"
}

await_exit() {
    local port tries=100
    while [[ -n $(node_process "$1") ]]; do sleep 0.1; done
    # The ports of a killed process stay taken for a moment.
    port=$(node_distribution_port "$1")
    while ((tries-- > 0)) && ! port_is_free "$port"; do sleep 0.05; done
    # A node boots without maintenance mode.
    rm -f "$(fault_file "drained$1")"
}

cluster_stop() {
    [[ -n $(node_process "$1") ]] || return 0
    cluster_thaw "$1"
    signal_node TERM "$1"
    await_exit "$1"
}

cluster_kill() {
    signal_node KILL "$1"
    await_exit "$1"
}

# Ends all faults, starts missing nodes and waits until all are online.
complete_cluster() {
    local node
    cluster_heal
    for node in "${nodes[@]}"; do
        if [[ -n $(node_process "$node") ]]; then cluster_thaw "$node"; else launch_node "$node"; fi
    done
    for node in "${nodes[@]}"; do
        [[ ! -e $(fault_file "drained$node") ]] || cluster_revive "$node"
        await_node "$node"
    done
    (enter_node 1 rabbitmqctl --quiet await_online_nodes ${#nodes[@]} --timeout 90) >&2 ||
        fail "the members of the cluster did not join; see: scripts/brokers log --version cluster"
}

# --- Faults

cluster_drain() {
    touch "$(fault_file "drained$1")"
    (enter_node "$1" rabbitmq-upgrade --quiet drain) >&2
}

cluster_revive() {
    (enter_node "$1" rabbitmq-upgrade --quiet revive) >&2
    rm -f "$(fault_file "drained$1")"
}

cluster_freeze() { signal_node STOP "$1"; }
cluster_thaw() { signal_node CONT "$1"; }

# Drops all packets between a node and the others. They are dropped on arrival, so that senders get no error.
cluster_partition() {
    local node=$1 other rules=
    if ! command -v nft >/dev/null; then
        say "installing nftables"
        apt_install nftables || fail "apt-get cannot install nftables"
    fi
    for other in "${nodes[@]}"; do
        ((other == node)) || rules+=$(drop_rules "$node" "$other")$(drop_rules "$other" "$node")
    done
    nft "table ip $partition_table { chain input { type filter hook input priority 0; $rules }; }" ||
        fail "cannot filter packets; a partition needs a kernel with nf_tables"
    touch "$(fault_file partitioned)"
}

# Prints the rules for the connections that the first node opens to the second.
drop_rules() {
    local source port
    source=$(node_source "$1") port=$(node_distribution_port "$2")
    echo "ip saddr $source tcp dport $port drop; ip daddr $source tcp sport $port drop; "
}

cluster_heal() {
    [[ -e $(fault_file partitioned) ]] || return 0
    # Adding it first avoids an error if a reboot has removed the table.
    nft "add table ip $partition_table; delete table ip $partition_table"
    rm "$(fault_file partitioned)"
}

# Prints how often the first node has reported the loss of the second.
reported_losses() { grep --count "node '\?$(node_name "$2")'\? down" "$(node_log "$1")" || true; }

# until_detected FAULT NODE begins a fault, and waits until the other nodes have reported the loss.
until_detected() {
    local fault=$1 node=$2 other deadline=$((SECONDS + seconds_to_answer)) before=()
    for other in "${nodes[@]}"; do before[other]=$(reported_losses "$other" "$node"); done
    "cluster_$fault" "$node"
    for other in "${nodes[@]}"; do
        while ((other != node && $(reported_losses "$other" "$node") == before[other])); do
            ((SECONDS < deadline)) || fail "node $other did not report the loss of node $node"
            sleep 0.2
        done
    done
}

cluster_ctl() { enter_node "$1" rabbitmqctl "${words[@]}"; }
cluster_log() { cat "$(node_log "$1")"; }
