# syntax=docker/dockerfile:1

# Adds Ringpost to the image of your server. Adjust `--key` and `CMD`, and build it as ../README.md
# describes, or append everything from the first `COPY` to your own Dockerfile.
ARG APP_IMAGE=registry.example/my-server:1
FROM ${APP_IMAGE}

# The binary is static, so it runs in any Linux image.
COPY --from=registry.example/ringpost:0.7.0 /usr/local/bin/ringpost /usr/local/bin/ringpost
COPY --from=registry.example/ringpost:0.7.0 /usr/share/doc/ringpost /usr/share/doc/ringpost
# `[::]` accepts both IPv4 and IPv6. Without API keys, the admin port serves only probes and metrics
# to other machines.
ENV RINGPOST_LISTEN=[::]:7001 \
    RINGPOST_PEER_LISTEN=[::]:7101 \
    RINGPOST_ADMIN_LISTEN=[::]:7201
# Rename this to suit your server. It must listen only on loopback, at the port that Ringpost passes
# in PORT, because anyone who can reach it directly bypasses the routing.
ENV HOST=127.0.0.1
# If your server has a handoff route, this keeps its rooms through a deploy.
#ENV RINGPOST_HANDOFF_PATH=/handoff
EXPOSE 7001 7101 7201
# Your base image may have set another signal.
STOPSIGNAL SIGTERM
HEALTHCHECK --interval=2s --timeout=3s --start-period=5m \
    CMD ["/usr/local/bin/ringpost", "health", "--ready"]
# Ringpost is PID 1. It forwards signals and reaps orphans, so the image needs no init.
ENTRYPOINT ["/usr/local/bin/ringpost", "proxy", "--key=query:room", "--"]
# Your server's whole command, including its former ENTRYPOINT. It must run one worker.
CMD ["node", "server.js"]
