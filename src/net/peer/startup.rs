//! The membership state with which a node starts.

use ringpost_base::config::Config;
use ringpost_base::id::Generation;
use ringpost_cluster::membership::{Identity, Membership};
use ringpost_cluster::ring::Partitions;
use ringpost_cluster::ring::view::{Disk, DiskState, Member, MemberState, Standing};

use crate::listen::addresses::Ready;
use crate::wire::GossipCodec;

/// Returns this node's initial membership record.
pub fn local_member(config: &Config, ready: &Ready, generation: Generation) -> Member {
    Member {
        id: config.id.clone(),
        generation,
        revision: 0,
        peer: ready.peer.as_str().into(),
        url: ready.url.as_str().into(),
        weight: config.weight,
        zone: config.zone.clone(),
        replicas: config.replicas,
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        app: None,
        standing: Standing::FULL,
        disk: config.data_dir.is_some().then_some(Disk {
            state: DiskState::Working,
        }),
        state: MemberState::Alive,
    }
}

/// Creates the membership state for a node that has not contacted any peers yet.
pub fn membership(config: &Config, me: Member) -> Membership<GossipCodec> {
    let identity = Identity::new(me);
    let cluster = &config.cluster;
    let seeds = config.seeds.clone();
    let random = rand::random();
    Membership::new(identity, cluster, seeds, config.gossip, GossipCodec, random)
        .with_partitions(Partitions::configured(config))
        .with_networks(config.peer_networks())
}
