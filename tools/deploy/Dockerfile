# From the repository's root: docker build -f tools/deploy/Dockerfile -t synod .
# docs/operations.md says what the container must allow.
FROM rust:1-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked -p synod-tools

FROM debian:bookworm-slim
RUN useradd --uid 10001 synod && install -d -o synod /var/lib/synod
COPY --from=build /source/target/release/synod /usr/local/bin/
USER 10001
VOLUME /var/lib/synod
EXPOSE 7000 9417
ENTRYPOINT ["synod"]
CMD ["serve", "--config", "/etc/synod/node.toml"]
