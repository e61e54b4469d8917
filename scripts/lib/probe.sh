# shellcheck shell=bash disable=SC2154
# Checks whether a broker answers, using only bash.

seconds_to_answer=120

# Expects a frame of type 1 as answer to the AMQP 0.9.1 header. Connecting is not enough: the port
# of a container is open before the broker listens.
amqp_answers() (
    exec 3<>"/dev/tcp/127.0.0.1/$amqp_port" || exit 1
    printf 'AMQP\x00\x00\x09\x01' >&3
    IFS= read -r -n 1 -t 5 first <&3 && [[ $first == $'\x01' ]]
) 2>/dev/null

management_overview() (
    exec 3<>"/dev/tcp/127.0.0.1/$management_port" || exit 1
    printf 'GET /api/overview HTTP/1.0\r\nHost: 127.0.0.1\r\nAuthorization: Basic %s\r\n\r\n' \
        "$(printf guest:guest | base64)" >&3
    timeout 5 cat <&3
) 2>/dev/null

broker_answers() {
    case $1 in
        proton) proton_answers ;;
        nats*) nats_answers "$1" ;;
        postgres | pgbouncer) [[ $(postgres_greeting) == R* ]] ;;
        *) [[ $(management_overview) == HTTP/*\ 200\ * ]] && amqp_answers ;;
    esac
}

running_release() {
    local overview
    if [[ $1 == postgres ]]; then
        postgres_greeting | sed -n '/server_version$/ { n; s/ .*//; p }'
        return
    elif [[ $1 == pgbouncer ]]; then
        "$(pgbouncer_program)" --version | sed -n '1s/.* //p'
        return
    elif [[ $1 == nats* ]]; then
        "$(nats_program)" --version | sed 's/.* v//'
        return
    elif [[ $1 == proton ]]; then
        # shellcheck disable=SC2016
        chroot "$(root_of proton)" dpkg-query --show --showformat '${source:Upstream-Version}' \
            libqpid-proton11
        return
    fi
    overview=$(management_overview) || true
    [[ $overview =~ \"rabbitmq_version\":\"([^\"]*)\" ]] || return 0
    echo "${BASH_REMATCH[1]}"
}

wait_until_it_answers() {
    local version=$1 deadline=$((SECONDS + seconds_to_answer)) name
    name=$(name_of "$version")
    until broker_answers "$version"; do
        if ! "${way}_is_running" "$version"; then
            show_log "$version"
            fail "$name exited during startup; see the log above"
        elif ((SECONDS >= deadline)); then
            show_log "$version"
            fail "$name did not answer within $seconds_to_answer s; see the log above." \
                "To reset it, run: scripts/brokers down --version $version"
        fi
        sleep 0.3
    done
    if [[ $version == proton || $version == postgres || $version == pgbouncer || $version == nats* ]]; then
        say "$name answers on port $amqp_port"
    else
        say "$name answers on port $amqp_port, management on port $management_port"
    fi
}

show_log() { "${way}_log" "$1" | tail -n 60 | sed 's/^/    /' >&2; }
