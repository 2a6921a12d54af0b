# syntax=docker/dockerfile:1

# Override these to use a mirror, or other base images of the same Debian release.
ARG RUST_IMAGE=docker.io/library/rust:1-bookworm
ARG RUNTIME_IMAGE=gcr.io/distroless/cc-debian12

FROM ${RUST_IMAGE} AS build
# The build needs only Rust and a C compiler (for `ring`), both of which the base image provides.
WORKDIR /src
COPY . .
# Cache mounts are not part of the image, so copy the binary out of the target directory.
RUN --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target \
    cargo build --profile dist --locked --bin ringpost \
 && install -D -m 0755 target/dist/ringpost /out/ringpost \
 && strip --strip-debug /out/ringpost \
 && install -d /out/data

# The runtime image contains libc and CA certificates, but no shell.
FROM ${RUNTIME_IMAGE}
LABEL org.opencontainers.image.title="Ringpost" \
      org.opencontainers.image.description="A consistent-hash-ring WebSocket cluster with no broker" \
      org.opencontainers.image.version="0.3.0" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=build /out/ringpost /usr/local/bin/ringpost
# Mount point for RINGPOST_DATA_DIR. Docker gives a new volume the same owner as this directory.
COPY --from=build --chown=65532:65532 /out/data /var/lib/ringpost
COPY LICENSE-MIT LICENSE-APACHE /usr/share/doc/ringpost/
# Use a numeric ID, so that Kubernetes can verify that the user is not root.
USER 65532:65532
# Loopback is unreachable from outside a container, so listen on all interfaces. The node reports
# any other required settings at startup: its ID, its advertised addresses, and how to authenticate
# clients and peers.
ENV RINGPOST_LISTEN=0.0.0.0:7001 \
    RINGPOST_PEER_LISTEN=0.0.0.0:7101 \
    RINGPOST_ADMIN_LISTEN=0.0.0.0:7201
EXPOSE 7001 7101 7201
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
    CMD ["/usr/local/bin/ringpost", "health"]
ENTRYPOINT ["/usr/local/bin/ringpost"]
CMD ["serve"]
