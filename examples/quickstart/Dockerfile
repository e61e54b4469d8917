# docker build --build-context postrider=.. --tag quickstart .
# docker run --volume quickstart:/data quickstart
# docker run --env BROKER=amqp://user:password@host quickstart
FROM rust:1-slim-trixie AS build
WORKDIR /build/quickstart
COPY --from=postrider . ..
COPY . .
RUN cargo build --release --features amqp091,nats,postgres --target-dir /target

FROM debian:trixie-slim
# The certificate authorities for amqps:// and postgres://
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /target/release/quickstart /usr/local/bin/
# Without another broker, the service keeps its work in a file on this volume.
RUN install --directory --owner=nobody /data
VOLUME /data
ENV BROKER=sqlite:/data/quickstart.db
USER nobody
CMD ["quickstart"]
