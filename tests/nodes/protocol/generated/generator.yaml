# Settings of openapi-python-client. It does not know the media type of backups, whose bodies are bytes to it.
content_type_overrides:
  application/x-protobuf: application/octet-stream
# The test does not format the code.
post_hooks: []
