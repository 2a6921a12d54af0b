//! Connects gossip and the peer port to the router.

use std::sync::Arc;

use bytes::Bytes;
use prost::Message as _;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_cluster::ring::view::{Member, MemberState, PeerId};
use ringpost_common::config::Config;
use ringpost_engine::router::Router;
use ringpost_engine::service::Readiness;
use ringpost_map::advertised::{DiskState, Storage};
use ringpost_map::identity::{ClusterIdentity, Contact, Rejection, Relation};
use ringpost_net::listen::addresses::Ready;
use ringpost_net::peer::{Candidate, GossipHost, Host, Mode, PeerGate, Slowdown, metadata};
use ringpost_protocol::wire::proto::CallerData;
use ringpost_protocol::wire::{PROTOCOL_VERSION, WireError};
use tonic::Status;

pub(super) fn mode(config: &Config) -> Mode {
    Mode {
        name: "serve",
        protocol_version: PROTOCOL_VERSION,
        partitions: config.ring_partitions(),
    }
}

/// Returns this node's initial membership record.
pub(super) fn local_member(config: &Config, ready: &Ready, generation: Generation) -> Member {
    let storage = Storage {
        replicas: config.replicas,
        disk: config.data_dir.is_some().then_some(DiskState::Working),
    };
    Member {
        weight: config.weight,
        zone: config.zone.clone(),
        metadata: storage.into(),
        ..Member::new(config.id.clone(), generation, &ready.peer, &ready.url)
    }
}

pub(super) struct NodeHost {
    pub router: Arc<Router>,
    pub readiness: Arc<Readiness>,
    /// See [`ArchiveStore::file_id`](ringpost_archive::ArchiveStore::file_id). `None` without an
    /// archive.
    pub archive_file: Option<u64>,
}

impl NodeHost {
    fn is_member(&self, peer: &PeerId) -> bool {
        let topology = self.router.topology();
        topology.view.member(&peer.node).is_some_and(|member| {
            member.generation == peer.generation && member.state != MemberState::Down
        })
    }

    /// Returns the reason to reject a peer because of its archive, if there is one.
    fn archive_mismatch(
        &self,
        node: &NodeId,
        theirs: Option<u64>,
        is_member: bool,
    ) -> Option<String> {
        let ours = self.archive_file?;
        match theirs {
            Some(theirs) if theirs != ours => Some(
                "the two nodes have different archives, but a cluster needs one database: on one \
                 machine, give all nodes the same --sqlite-file; otherwise move to PostgreSQL with \
                 `ringpost backup`, and `ringpost restore` into a new cluster with \
                 --postgres-url-file"
                    .to_owned(),
            ),
            // Such a node would omit passive rooms from lists, and confirm removals that are not
            // archived. Current members are exempt, so that a rolling restart can turn the archive
            // on.
            None if !is_member && self.router.stats().has_passive_rooms() => Some(format!(
                "node {node} has no archive, but this cluster has passive conversations; start it \
                 with --archive and the cluster's database"
            )),
            _ => None,
        }
    }
}

impl GossipHost for NodeHost {
    fn is_healthy(&self) -> bool {
        self.readiness.liveness().why_not_healthy().is_none()
    }

    fn is_starting(&self) -> bool {
        !self.router.cluster.has_taken_over()
    }

    fn is_alone(&self) -> bool {
        self.router.topology().links().next().is_none()
    }

    fn on_only_seed(&self) {
        self.router.cluster.bootstrap();
    }
}

impl Host for NodeHost {
    fn generation(&self) -> Generation {
        self.router.generation()
    }

    fn metrics(&self) -> &SharedMetrics {
        &self.router.counters().shared
    }

    fn slowdown(&self) -> &Slowdown {
        &self.router.cluster.slowdown
    }

    fn describe(&self) -> Bytes {
        let now = self.router.clock().since_start();
        let identity = self.router.cluster.peer_filter().identity(now).cloned();
        let data = CallerData {
            identity: identity.map(Into::into),
            archive_file: self.archive_file,
        };
        data.encode_to_vec().into()
    }

    fn admit(&self, gate: &PeerGate, peer: &Candidate<'_>) -> Result<(), Status> {
        let (node, address) = (&peer.id.node, peer.address);
        let invalid =
            |error: WireError| Status::invalid_argument(format!("invalid caller ID: {error}"));
        let data = CallerData::decode(peer.data).map_err(|error| invalid(error.into()))?;
        let identity = data.identity.map(ClusterIdentity::try_from);
        let identity = identity.transpose().map_err(invalid)?;
        let is_member = self.is_member(peer.id);
        if let Some(reason) = self.archive_mismatch(node, data.archive_file, is_member) {
            gate.reject(address, &reason);
            return Err(Status::failed_precondition(reason));
        }
        let contact = Contact {
            node,
            address,
            relation: match (peer.is_seed, is_member) {
                (true, _) => Relation::Seed,
                (false, true) => Relation::Member,
                (false, false) => Relation::Unknown,
            },
            identity: identity.as_ref(),
        };
        let now = self.router.clock().since_start();
        let checked = self.router.cluster.peer_filter().check(now, contact);
        let Err(rejection) = checked else {
            return Ok(());
        };
        if rejection != Rejection::NotJoined {
            gate.reject(format_args!("{node} at {address}"), rejection);
        }
        // Include this node's identity, so that the peer can report the conflict as well or join
        // this cluster.
        let mut status = Status::failed_precondition(rejection.to_string());
        metadata::set_caller(status.metadata_mut(), &gate.caller());
        Err(status)
    }
}
