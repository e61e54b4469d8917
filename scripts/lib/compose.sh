# shellcheck shell=bash disable=SC2154
# RabbitMQ and PostgreSQL in containers, with compose.yaml.

compose_works() {
    command -v docker >/dev/null && timeout 20 docker info >/dev/null 2>&1 &&
        docker compose version >/dev/null 2>&1
}

service_of() { if [[ $1 == postgres ]]; then echo postgres; else echo "rabbitmq-$1"; fi; }
image_of() { if [[ $1 == postgres ]]; then echo postgres:17; else echo "rabbitmq:${1/spare/4.3}-management"; fi; }

compose() {
    RABBITMQ_AMQP_PORT=$amqp_port RABBITMQ_AMQPS_PORT=$amqps_port \
        RABBITMQ_MANAGEMENT_PORT=$management_port POSTGRES_PORT=$amqp_port \
        docker compose --file "$project/compose.yaml" "$@" 9>&-
}

compose_is_running() {
    [[ -n $(compose ps --status running --quiet "$(service_of "$1")" 2>/dev/null) ]]
}

compose_install() {
    compose_works || fail "no Docker engine with its compose plugin answers"
    docker image inspect "$(image_of "$1")" >/dev/null 2>&1 ||
        compose pull --quiet "$(service_of "$1")" >&2 ||
        fail "cannot pull the image $(image_of "$1"); to use Debian packages instead," \
            "set POSTRIDER_BROKERS=packages"
}

compose_start() {
    say "starting $(name_of "$1")"
    compose up --detach --no-recreate "$(service_of "$1")" >&2
}

# The container creates the certificates when it starts.
compose_certificates() {
    local folder source=/etc/rabbitmq/tls
    folder=$(root_of "$1").certificates
    [[ $1 != postgres ]] || source=/etc/postgresql/tls
    mkdir -p "$folder"
    compose cp "$(service_of "$1"):$source/." "$folder" >&2
    echo "$folder"
}

compose_stop() { compose stop --timeout 60 "$(service_of "$1")" >&2; }
compose_kill() { compose kill --signal SIGKILL "$(service_of "$1")" >&2; }

compose_clear() {
    compose rm --stop --force --volumes "$(service_of "$1")" >&2
    rm -rf "$(root_of "$1").certificates"
}

compose_purge() { docker image rm "$(image_of "$1")" >&2 || true; }
compose_log() { compose logs --no-log-prefix "$(service_of "$1")"; }

compose_ctl() {
    local version=$1
    shift
    compose exec -T --user rabbitmq "$(service_of "$version")" rabbitmqctl "$@"
}
