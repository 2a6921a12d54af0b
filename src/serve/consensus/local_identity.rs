//! Tracks this process's cluster ID, and the tokens by which the map recognizes its data directory.

use ringpost_engine::router::Router;
use ringpost_map::bootstrap::AcceptorState;
use ringpost_map::identity::{ClusterIdentity, directory_in};
use ringpost_map::{DirectoryToken, MapId, PartitionMap, Provenance, Token, tokens_with};
use ringpost_storage::map_files::DirectoryIdentity;

/// This process's identity within its cluster. It is reset when the process moves to another
/// cluster.
#[derive(Debug)]
pub(super) struct LocalIdentity {
    pub token: Token,
    pub inherited: Vec<DirectoryToken>,
    /// The identity to persist in the data directory. It has no tokens on a diskless node.
    pub directory: DirectoryIdentity,
    /// See [`ringpost_map::MapState::maps_abandoned`].
    pub maps_abandoned: u32,
    /// See [`ClusterIdentity::disowned`].
    pub disowned: Option<MapId>,
    has_had_data: bool,
}

impl LocalIdentity {
    /// Creates a new token and adds it to the identity `found` in the data directory, if there is
    /// one. `joined` is this node's token in the map on that disk. Older tokens are no longer
    /// needed, and are dropped.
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
            maps_abandoned: 0,
            disowned: None,
            has_had_data: false,
        }
    }

    /// Leaves the cluster. The process joins the next one as a new incarnation.
    pub fn reset(&mut self) {
        let has_disk = !self.directory.tokens.is_empty();
        *self = Self {
            maps_abandoned: self.maps_abandoned + 1,
            ..Self::new(has_disk.then(DirectoryIdentity::default), None)
        };
    }

    /// Updates [`Self::directory`] and returns the identity to present to peers, or `None` if the
    /// node has no cluster ID yet.
    pub fn identity(
        &mut self,
        router: &Router,
        acceptor: &AcceptorState,
        map: Option<&PartitionMap>,
    ) -> Option<ClusterIdentity> {
        let mut identity = match acceptor.lineage.as_ref().zip(map) {
            Some((lineage, map)) => ClusterIdentity::from_map(lineage, map),
            None => ClusterIdentity {
                cluster: self.directory.cluster?,
                ..ClusterIdentity::default()
            },
        };
        self.directory.cluster = Some(identity.cluster);
        // The map records the first write only after the fact, so also check the local replicas.
        self.has_had_data = self.has_had_data
            || identity.is_established
            // Counting visits every partition, which a node that stores nothing can skip.
            || (router.stats().memory().total() > 0 && router.stats().count_streams_with_data() > 0);
        identity.is_established = self.has_had_data;
        identity.disowned = self.disowned;
        let directory = &mut self.directory;
        let Some(map) = map.filter(|_| !directory.tokens.is_empty()) else {
            return Some(identity);
        };
        directory.has_peers = map.members.keys().any(|node| node != router.me());
        directory.is_forced_out |= router.cluster.peer_filter().is_forced_out();
        // A stale copy has the same directory ID as its original, which the accepted plan may force
        // out. The copy is a voter in that plan, so it must not be mistaken for the original in the
        // meantime.
        if acceptor.accepted.is_none() {
            let provenance = Provenance {
                tokens: &directory.tokens,
                voter_tag: Some(acceptor.voter.tag),
            };
            identity.directory = directory_in(map, router.me(), provenance);
        }
        if directory.is_forced_out {
            identity.forced_out.extend(identity.directory);
        }
        Some(identity)
    }
}
