# RabbitMQ and PostgreSQL for the tests. `scripts/brokers up` starts it and chooses the ports. To start it
# manually: `docker compose up rabbitmq-4.3`
name: postrider-brokers

x-with-certificates: &with-certificates
  - bash
  - -c
  - >-
    bash /usr/local/lib/certificates /etc/rabbitmq/tls &&
    echo listeners.ssl.default = 5671 >/etc/rabbitmq/conf.d/91-tls.conf &&
    exec docker-entrypoint.sh rabbitmq-server

x-files: &files
  - ./scripts/lib/rabbitmq.conf:/etc/rabbitmq/conf.d/90-tests.conf:ro
  - ./scripts/lib/enabled_plugins:/etc/rabbitmq/enabled_plugins:ro
  - ./scripts/lib/certificates:/usr/local/lib/certificates:ro

services:
  rabbitmq-4.3:
    image: rabbitmq:4.3-management
    entrypoint: *with-certificates
    environment:
      RABBITMQ_NODENAME: pr43@localhost
    ports:
      - "127.0.0.1:${RABBITMQ_AMQP_PORT:-5693}:5672"
      - "127.0.0.1:${RABBITMQ_AMQPS_PORT:-7693}:5671"
      - "127.0.0.1:${RABBITMQ_MANAGEMENT_PORT:-15693}:15672"
    volumes: *files

  rabbitmq-spare:
    image: rabbitmq:4.3-management
    entrypoint: *with-certificates
    environment:
      RABBITMQ_NODENAME: prspare@localhost
    ports:
      - "127.0.0.1:${RABBITMQ_AMQP_PORT:-5696}:5672"
      - "127.0.0.1:${RABBITMQ_AMQPS_PORT:-7696}:5671"
      - "127.0.0.1:${RABBITMQ_MANAGEMENT_PORT:-15696}:15672"
    volumes: *files

  rabbitmq-4.0:
    image: rabbitmq:4.0-management
    entrypoint: *with-certificates
    environment:
      RABBITMQ_NODENAME: pr40@localhost
    ports:
      - "127.0.0.1:${RABBITMQ_AMQP_PORT:-5690}:5672"
      - "127.0.0.1:${RABBITMQ_AMQPS_PORT:-7690}:5671"
      - "127.0.0.1:${RABBITMQ_MANAGEMENT_PORT:-15690}:15672"
    volumes: *files

  postgres:
    image: postgres:17
    entrypoint:
      - bash
      - -c
      - >-
        bash /usr/local/lib/certificates /etc/postgresql/tls &&
        install --owner=postgres --mode=600 /etc/postgresql/tls/server.key /etc/postgresql/server.key &&
        exec docker-entrypoint.sh postgres -c max_connections=500
        -c ssl=on -c ssl_cert_file=/etc/postgresql/tls/server.pem -c ssl_key_file=/etc/postgresql/server.key
    environment:
      POSTGRES_HOST_AUTH_METHOD: trust
    ports:
      - "127.0.0.1:${POSTGRES_PORT:-5695}:5432"
    volumes:
      - ./scripts/lib/certificates:/usr/local/lib/certificates:ro
