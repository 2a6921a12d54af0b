//! The types and the gRPC service generated from `proto/ringpost/v1/api.proto`.

#![allow(missing_docs, clippy::pedantic, reason = "generated")]

tonic::include_proto!("ringpost.v1");
