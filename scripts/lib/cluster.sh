# shellcheck shell=bash disable=SC2154
# A cluster of three RabbitMQ 4.3 nodes. Clients use the first one. The others have no listeners,
# and the last one can be stopped and started.

members=(2 3)

enter_member() {
    local member=$1
    shift
    enter_chroot cluster env RABBITMQ_NODENAME="prcluster$member@localhost" \
        RABBITMQ_DIST_PORT=$((distribution_port + 1000 * member)) \
        RABBITMQ_CONFIG_FILE=/etc/rabbitmq/member.conf \
        RABBITMQ_ENABLED_PLUGINS_FILE=/etc/rabbitmq/member_plugins "$@"
}

# Prints the process of a member if it runs.
member_process() {
    local process
    for process in $(processes_inside "$(root_of cluster)"); do
        if [[ $(cat "/proc/$process/comm" 2>/dev/null) == beam.smp ]] &&
            grep --quiet --text "RABBITMQ_NODENAME=prcluster$1@" "/proc/$process/environ"; then
            echo "$process"
        fi
    done
}

start_member() {
    local etc
    if [[ -n $(member_process "$1") ]]; then return; fi
    etc=$(root_of cluster)/etc/rabbitmq
    echo '[].' >"$etc/member_plugins"
    {
        # Without the settings for the management and TLS.
        grep --invert-match --extended-regexp '^(management|ssl_)' "$project/scripts/lib/rabbitmq.conf"
        echo "listeners.tcp = none"
        echo "cluster_formation.peer_discovery_backend = classic_config"
        echo "cluster_formation.classic_config.nodes.1 = prcluster@localhost"
    } >"$etc/member.conf"
    (enter_member "$1" setsid rabbitmq-server) </dev/null >>"$(log_of cluster)" 2>&1 9>&- &
}

stop_member() {
    local process
    process=$(member_process "$1")
    [[ -n $process ]] || return 0
    kill -TERM "$process"
    while [[ -n $(member_process "$1") ]]; do sleep 0.1; done
}

# Starts missing members and waits until all nodes are online.
complete_cluster() {
    local member
    for member in "${members[@]}"; do start_member "$member"; done
    (packages_ctl cluster --quiet await_online_nodes $((${#members[@]} + 1)) --timeout 90) >&2 ||
        fail "the members of the cluster did not join; see: scripts/brokers log --version cluster"
}
