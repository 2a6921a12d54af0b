# syntax=docker/dockerfile:1

# Override this to use a mirror, or another Debian-based image that has rustup.
ARG RUST_IMAGE=docker.io/library/rust:1-bookworm

# Builds a static binary from source, without profile-guided optimization (PGO). Released images
# skip this stage: `.ci/release image` packages the PGO binary from the release archive instead.
FROM ${RUST_IMAGE} AS build
RUN apt-get update -q \
 && apt-get install -yq --no-install-recommends musl-tools \
 && rustup target add "$(uname -m)-unknown-linux-musl"
WORKDIR /src
COPY . .
# Cache mounts are not part of the image, so copy the binary out of the target directory.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    arch=$(uname -m) \
 && env "CC_${arch}_unknown_linux_musl=musl-gcc" \
    cargo build --profile dist --locked --package ringpost --bin ringpost --target "$arch-unknown-linux-musl" \
 && install -m 0755 "target/$arch-unknown-linux-musl/dist/ringpost" /ringpost \
 && strip --strip-debug /ringpost \
 && .ci/release licenses /ringpost > /LICENSES-THIRD-PARTY \
 && cp /etc/ssl/certs/ca-certificates.crt /ca-certificates.crt \
 && mkdir /empty

# To package a prebuilt static binary, replace the stage above with a directory that contains
# `ringpost`, `LICENSES-THIRD-PARTY`, `ca-certificates.crt` and `empty/`:
# --build-context build=DIRECTORY
FROM scratch
LABEL org.opencontainers.image.title="Ringpost" \
      org.opencontainers.image.description="A consistent-hash-ring WebSocket cluster with no broker" \
      org.opencontainers.image.version="0.7.0" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=build /ringpost /usr/local/bin/ringpost
# Verifies webhooks, key sets and PostgreSQL servers that have publicly trusted certificates.
COPY --from=build /ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
# Mount point for RINGPOST_DATA_DIR. Docker gives a new volume the same owner as this directory.
COPY --from=build --chown=65532:65532 /empty /var/lib/ringpost
# Only `ringpost demo` writes here. Nodes, SQLite and backups need no temporary directory.
COPY --from=build --chown=65532:65532 /empty /tmp
COPY LICENSE-MIT LICENSE-APACHE /usr/share/doc/ringpost/
COPY --from=build /LICENSES-THIRD-PARTY /usr/share/doc/ringpost/
# Use a numeric ID, so that Kubernetes can verify that the user is not root.
USER 65532:65532
# Loopback is unreachable from outside a container, so listen on all interfaces. The node reports
# any other required settings at startup: its ID, its data directory, its advertised addresses, and
# how to authenticate clients and peers. The directory has no default, because it needs a volume.
ENV RINGPOST_LISTEN=0.0.0.0:7001 \
    RINGPOST_PEER_LISTEN=0.0.0.0:7101 \
    RINGPOST_ADMIN_LISTEN=0.0.0.0:7201
EXPOSE 7001 7101 7201
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
    CMD ["/usr/local/bin/ringpost", "health"]
ENTRYPOINT ["/usr/local/bin/ringpost"]
CMD ["serve"]
