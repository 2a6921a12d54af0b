apiVersion: v2
name: ringpost
description: A WebSocket cluster that keeps accepted messages through the crash of any node
type: application
version: 0.3.0
# The version of Ringpost, and the tag of the image.
appVersion: 0.3.0
kubeVersion: ">=1.21.0-0"
