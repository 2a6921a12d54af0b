# Settings for openapi-python-client. It does not know the backup media type, so treat those bodies
# as raw bytes.
content_type_overrides:
  application/x-protobuf: application/octet-stream
# Skip formatting the generated code.
post_hooks: []
