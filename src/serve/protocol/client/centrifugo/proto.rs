//! Types generated from `proto/centrifuge.proto`.

#![allow(missing_docs, clippy::pedantic, reason = "generated")]

tonic::include_proto!("ringpost.centrifuge");
