apiVersion: v2
name: ringpost
description: A WebSocket cluster in which accepted messages survive the crash of any node
type: application
version: 0.7.0
# The Ringpost version, which is also the default image tag.
appVersion: 0.7.0
kubeVersion: ">=1.21.0-0"
