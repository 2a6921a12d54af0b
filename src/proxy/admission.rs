//! Decides which authenticated peers belong to this cluster.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use ringpost_base::id::{Generation, Quoted};
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::util::lock::locked;
use ringpost_net::peer::{Candidate, Host, PeerGate, Slowdown};
use ringpost_net::runtime::log_throttle::LogThrottle;
use tonic::Status;

use crate::wire::{Description, encode};

pub struct Admission {
    generation: Generation,
    description: Description,
    metrics: Arc<SharedMetrics>,
    /// Always 1. Leases cannot stretch, so other timeouts need not.
    slowdown: Slowdown,
    key_mismatch_log: Mutex<LogThrottle>,
}

impl Admission {
    pub fn new(
        generation: Generation,
        description: Description,
        metrics: Arc<SharedMetrics>,
    ) -> Self {
        Self {
            generation,
            description,
            metrics,
            slowdown: Slowdown::default(),
            key_mismatch_log: Mutex::default(),
        }
    }
}

impl Host for Admission {
    fn generation(&self) -> Generation {
        self.generation
    }

    fn metrics(&self) -> &SharedMetrics {
        &self.metrics
    }

    fn slowdown(&self) -> &Slowdown {
        &self.slowdown
    }

    fn describe(&self) -> Bytes {
        encode(&self.description)
    }

    fn admit(&self, gate: &PeerGate, peer: &Candidate<'_>) -> Result<(), Status> {
        let (id, ours) = (&peer.id.node, &self.description);
        let theirs: Description = rmp_serde::from_slice(peer.data)
            .map_err(|error| Status::invalid_argument(format!("invalid caller: {error}")))?;
        // A stateless node takes the keys of a silent member without waiting for its lease.
        if theirs.is_stateless != ours.is_stateless {
            let reason = format!("node {id} and this cluster differ in --stateless");
            gate.reject(peer.address, &reason);
            return Err(Status::failed_precondition(reason));
        }
        // Rejecting a peer for its `--key` would split the cluster during a rolling change of it.
        if theirs.key_sources != ours.key_sources
            && locked(&self.key_mismatch_log).allow().is_some()
        {
            tracing::warn!(peer = %id, ours = ours.key_sources, theirs = %Quoted::new(&theirs.key_sources),
                "a peer has a different --key, so a user or room can end up on two instances");
        }
        Ok(())
    }
}
