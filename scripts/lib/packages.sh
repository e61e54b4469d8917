# shellcheck shell=bash disable=SC2154
# RabbitMQ from Debian packages, in a chroot for each version.

declare -A suite_of=([4.3]=forky [4.0]=trixie [3.10]=bookworm [cluster]=forky)

packages_is_running() {
    [[ -n $process && /proc/$process/root -ef $(root_of "$1") ]]
}

# --- Installing

packages_install() {
    if [[ $1 == cluster || $1 == spare ]]; then
        install_copy "$1"
        return
    fi
    local suite=${suite_of[$1]}
    install_debian "$1" "$suite" rabbitmq-server usr/sbin/rabbitmq-server packages_check_release
}

# Copies the installation of 4.3 without its data.
install_copy() {
    local root version_root
    root=$(root_of "$1") version_root=$(root_of 4.3)
    if [[ -e $root ]]; then return; fi
    packages_install 4.3
    rm -rf "$root.building"
    mkdir -p "$root.building"
    tar --create --directory "$version_root" --one-file-system --exclude './var/lib/rabbitmq/*' \
        --exclude './var/log/rabbitmq/*' . | tar --extract --directory "$root.building" --same-owner
    mv "$root.building" "$root"
}

packages_check_release() {
    local version=$1 release
    # shellcheck disable=SC2016
    release=$(chroot "$2" dpkg-query --show --showformat '${Version}' rabbitmq-server)
    [[ $release == "$version".* ]] || fail "Debian ${suite_of[$version]} now has RabbitMQ $release," \
        "not $version; change the suite in scripts/lib/packages.sh"
}

# --- Running

distribution_on_loopback='-kernel inet_dist_use_interface {127,0,0,1}'
# Unbound, because RabbitMQ binds its schedulers to the first cores, where those of all nodes would meet.
schedulers=${POSTRIDER_BROKER_THREADS:++S $POSTRIDER_BROKER_THREADS +SDcpu $POSTRIDER_BROKER_THREADS +stbt u}
# On a busy machine, a spinning scheduler gives up its turn again and again, and rabbitmqctl takes minutes.
without_spinning='+S 1 +sbwt none +sbwtdcpu none +sbwtdio none'

# Replaces this shell by a command in the chroot, as user rabbitmq.
enter_chroot() {
    local version=$1 root
    root=$(root_of "$version")
    shift
    # shellcheck disable=SC2016
    exec unshare --mount bash -euc '
        root=$1; shift
        for folder in proc dev sys; do mount --bind "/$folder" "$root/$folder"; done
        exec chroot --userspec=rabbitmq:rabbitmq "$root" "$@"
    ' enter_chroot "$root" env --chdir=/var/lib/rabbitmq --ignore-environment \
        PATH=/usr/lib/rabbitmq/bin:/usr/bin:/bin \
        HOME=/var/lib/rabbitmq \
        LC_ALL=C.UTF-8 \
        RABBITMQ_NODENAME="pr${version/./}@localhost" \
        RABBITMQ_NODE_PORT="$amqp_port" \
        RABBITMQ_DIST_PORT="$distribution_port" \
        RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS="$distribution_on_loopback $schedulers" \
        RABBITMQ_CTL_ERL_ARGS="$distribution_on_loopback $without_spinning" \
        ERL_CRASH_DUMP_SECONDS=0 \
        ERL_EPMD_PORT="$epmd_port" \
        ERL_EPMD_ADDRESS=127.0.0.1 \
        RUNNING_UNDER_SYSTEMD=true \
        "$@"
}

packages_start() {
    local version=$1 root
    root=$(root_of "$version")
    packages_work || fail "RabbitMQ $version from packages needs root on Debian"
    ports_are_free "$amqp_port" "$amqps_port" "$management_port" "$distribution_port" ||
        fail "RabbitMQ $version cannot start: another process has one of its ports" \
            "($amqp_port, $amqps_port, $management_port, $distribution_port)"
    echo "127.0.0.1 localhost $HOSTNAME" >"$root/etc/hosts"
    chroot "$root" bash -s /etc/rabbitmq/tls <"$project/scripts/lib/certificates" ||
        fail "openssl cannot make the certificates of RabbitMQ $version"
    cp "$project/scripts/lib/enabled_plugins" "$root/etc/rabbitmq/enabled_plugins"
    if [[ $version == 3.* ]]; then
        # AMQP 1.0 was a plugin before 4.0.
        sed -i 's/^\[/[rabbitmq_amqp1_0,/' "$root/etc/rabbitmq/enabled_plugins"
    fi
    {
        cat "$project/scripts/lib/rabbitmq.conf"
        echo "listeners.tcp.1 = 127.0.0.1:$amqp_port"
        # Empty if an older version of this script started the broker.
        [[ -z $amqps_port ]] || echo "listeners.ssl.1 = 127.0.0.1:$amqps_port"
        echo "management.tcp.ip = 127.0.0.1"
        echo "management.tcp.port = $management_port"
    } >"$root/etc/rabbitmq/rabbitmq.conf"

    local settings=()
    if [[ $version == cluster ]]; then
        settings+=("$(node_erlang_arguments 1)")
        sed -i '/^log.console.level/d' "$root/etc/rabbitmq/rabbitmq.conf"
    fi
    if [[ -n ${POSTRIDER_MINUTES_AHEAD:-} ]]; then
        dpkg --status libfaketime &>/dev/null || apt_install libfaketime
        cp /usr/lib/*/faketime/libfaketime.so.1 "$root/usr/lib"
        settings+=(LD_PRELOAD=/usr/lib/libfaketime.so.1 "FAKETIME=+${POSTRIDER_MINUTES_AHEAD}m" DONT_FAKE_MONOTONIC=1)
    fi

    say "starting RabbitMQ $version"
    # With RUNNING_UNDER_SYSTEMD, the startup script is replaced by the broker, so this is the
    # broker's process.
    (
        ulimit -n 65536 2>/dev/null || true
        enter_chroot "$version" "${settings[@]}" setsid rabbitmq-server
    ) </dev/null >>"$(log_of "$version")" 2>&1 9>&- &
    process=$!
    save_state "$version"
    # It counts as running when it is in the chroot.
    local tries=50
    while ((tries-- > 0)) && ! packages_is_running "$version" && [[ -e /proc/$process ]]; do
        sleep 0.1
    done
    [[ $version == cluster ]] || raise_priority "$process"
}

packages_certificates() { echo "$(root_of "$1")/etc/rabbitmq/tls"; }

packages_stop() {
    local version=$1 deadline=$((SECONDS + 60))
    packages_is_running "$version" || return 0
    kill -TERM "$process"
    while packages_is_running "$version"; do
        if ((SECONDS >= deadline)); then
            say "RabbitMQ $version did not shut down within 60 s; killing it"
            packages_kill "$version"
        fi
        sleep 0.1
    done
}

packages_kill() {
    kill -KILL "$process" || true
    while packages_is_running "$1"; do sleep 0.05; done
    # The ports of a killed process stay taken for a moment.
    local tries=100
    while ((tries-- > 0)) && ! ports_are_free "$amqp_port" "$amqps_port" "$management_port" \
        "$distribution_port"; do
        sleep 0.05
    done
}

packages_ctl() {
    local version=$1
    shift
    enter_chroot "$version" rabbitmqctl "$@"
}

packages_log() { cat "$(log_of "$1")"; }

# Kills remaining processes and deletes the broker's data. Keeps its log as `.log.old`, to explain a failed test.
packages_clear() {
    local root process
    root=$(root_of "$1")
    for process in $(processes_inside "$root"); do kill -KILL "$process" 2>/dev/null || true; done
    rm -rf --one-file-system "${root:?}"/var/lib/rabbitmq/* "${root:?}"/var/log/rabbitmq/* \
        "${root:?}"/etc/rabbitmq/tls
    [[ ! -e $(log_of "$1") ]] || mv "$(log_of "$1")" "$(log_of "$1").old"
}
