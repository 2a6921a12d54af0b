//! Which cluster this process belongs to, and the tokens by which the map recognizes its directory.

use ringpost_cluster::map::bootstrap::Pledge;
use ringpost_cluster::map::identity::{ClusterIdentity, directory_in};
use ringpost_cluster::map::{DirectoryToken, MapId, PartitionMap, Provenance, Token, tokens_with};

use crate::router::Router;
use crate::storage::map_files::DirectoryIdentity;

/// The state that a process starts afresh when it moves to another cluster.
#[derive(Debug)]
pub(super) struct Affiliation {
    pub token: Token,
    pub inherited: Vec<DirectoryToken>,
    /// What the data directory should contain. It has no tokens if there is no directory.
    pub directory: DirectoryIdentity,
    /// See [`ringpost_cluster::map::Standing::maps_given_up`].
    pub maps_given_up: u32,
    /// See [`ClusterIdentity::disowned`].
    pub disowned: Option<MapId>,
    has_had_data: bool,
}

impl Affiliation {
    /// Starts from what was `found` in the data directory, if there is one. `joined` is this node's
    /// token in the map on that disk; older ones are no longer needed.
    pub fn new(found: Option<DirectoryIdentity>, joined: Option<Token>) -> Self {
        let token = Token(rand::random());
        let has_disk = found.is_some();
        let mut directory = found.unwrap_or_default();
        let mut inherited = std::mem::take(&mut directory.tokens);
        let outdated = inherited.iter().position(|own| Some(own.token) == joined);
        inherited.drain(..outdated.unwrap_or(0));
        if has_disk {
            directory.tokens = tokens_with(&inherited, token);
        }
        Self {
            token,
            inherited,
            directory,
            maps_given_up: 0,
            disowned: None,
            has_had_data: false,
        }
    }

    /// Leaves the cluster. The process joins the next one as a new holder.
    pub fn reset(&mut self) {
        let has_disk = !self.directory.tokens.is_empty();
        *self = Self {
            maps_given_up: self.maps_given_up + 1,
            ..Self::new(has_disk.then(DirectoryIdentity::default), None)
        };
    }

    /// Updates [`Self::directory`], and returns the identity to present to peers. Returns `None`
    /// before the node has a cluster ID.
    pub fn identity(
        &mut self,
        router: &Router,
        pledge: &Pledge,
        map: Option<&PartitionMap>,
    ) -> Option<ClusterIdentity> {
        let mut identity = match pledge.lineage.as_ref().zip(map) {
            Some((lineage, map)) => ClusterIdentity::of_map(lineage, map),
            None => ClusterIdentity {
                cluster: self.directory.cluster?,
                ..ClusterIdentity::default()
            },
        };
        self.directory.cluster = Some(identity.cluster);
        // The map learns of the first write only afterwards, so the replicas count, too.
        self.has_had_data = self.has_had_data
            || identity.is_established
            || router.stats().count_streams_with_data() > 0;
        identity.is_established = self.has_had_data;
        identity.disowned = self.disowned;
        let directory = &mut self.directory;
        let Some(map) = map.filter(|_| !directory.tokens.is_empty()) else {
            return Some(identity);
        };
        directory.has_peers = map.members.keys().any(|node| node != router.me());
        directory.is_forced_out |= router.cluster.peer_filter().is_forced_out();
        // A stale copy has the same ID as its original, which the accepted plan may force out. The
        // copy is a voter of that plan, so it must not be mistaken for the original meanwhile.
        if pledge.accepted.is_none() {
            let provenance = Provenance {
                tokens: &directory.tokens,
                voter_tag: Some(pledge.voter.tag),
            };
            identity.directory = directory_in(map, router.me(), provenance);
        }
        identity
            .forced_out
            .extend(identity.directory.filter(|_| directory.is_forced_out));
        Some(identity)
    }
}
