# syntax=docker/dockerfile:1

# The sidecar image, whose binary has only `ringpost proxy` and the commands that work with it.
# Build it from the repository's root: docker build -f deploy/proxy/Dockerfile .

# Override this to use a mirror, or another Debian-based image that has rustup.
ARG RUST_IMAGE=docker.io/library/rust:1-bookworm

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
    cargo build --release --locked --package ringpost --no-default-features --features proxy --target "$arch-unknown-linux-musl" \
 && install -m 0755 "target/$arch-unknown-linux-musl/release/ringpost" /ringpost \
 && .ci/release licenses /ringpost proxy > /LICENSES-THIRD-PARTY

# To package a prebuilt static binary, replace the stage above with a directory that contains
# `ringpost` and `LICENSES-THIRD-PARTY`: --build-context build=DIRECTORY
FROM scratch
LABEL org.opencontainers.image.title="Ringpost proxy" \
      org.opencontainers.image.description="Puts your own HTTP or WebSocket server on a consistent hash ring" \
      org.opencontainers.image.version="0.6.0" \
      org.opencontainers.image.licenses="MIT OR Apache-2.0"
COPY --from=build /ringpost /usr/local/bin/ringpost
COPY LICENSE-MIT LICENSE-APACHE /usr/share/doc/ringpost/
COPY --from=build /LICENSES-THIRD-PARTY /usr/share/doc/ringpost/
# Use a numeric ID, so that Kubernetes can verify that the user is not root.
USER 65532:65532
# Loopback is unreachable from outside a container, so listen on all interfaces. Without API keys,
# the admin port serves only probes and metrics to other machines.
ENV RINGPOST_LISTEN=0.0.0.0:7001 \
    RINGPOST_PEER_LISTEN=0.0.0.0:7101 \
    RINGPOST_ADMIN_LISTEN=0.0.0.0:7201
EXPOSE 7001 7101 7201
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=10s --timeout=3s --start-period=10s --retries=3 \
    CMD ["/usr/local/bin/ringpost", "health"]
ENTRYPOINT ["/usr/local/bin/ringpost"]
CMD ["proxy"]
