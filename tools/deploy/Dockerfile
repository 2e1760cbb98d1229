# From the repository's root: docker build -f tools/deploy/Dockerfile -t synod .
# The container needs no privileges: see tools/deploy/README.md.
FROM rust:1.100-trixie AS build
WORKDIR /source
COPY . .
# Backtraces keep their function names.
RUN CARGO_PROFILE_RELEASE_DEBUG=0 CARGO_PROFILE_RELEASE_STRIP=debuginfo cargo build --release --locked -p synod-tools

FROM debian:trixie-slim
# curl for health checks; the certificates for `synod kv copy` from a hosted Redis.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates curl && rm -rf /var/lib/apt/lists/*
# A new volume takes the owner and the mode of its mount point.
RUN useradd --uid 10001 synod && install -d -o synod -m 700 /var/lib/synod \
    /var/lib/synod-secrets/ca /var/lib/synod-secrets/nodes /var/lib/synod-secrets/client
COPY --from=build /source/target/release/synod /usr/local/bin/
USER 10001
VOLUME /var/lib/synod
EXPOSE 6379 7000 9417
ENTRYPOINT ["synod"]
CMD ["serve", "--config", "/etc/synod/node.toml"]
