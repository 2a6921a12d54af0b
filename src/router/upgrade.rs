//! Holds back what older nodes would misread, while a cluster is upgraded node by node.

use super::state::Router;
use crate::error::{ErrorCode, Refusal};
use crate::link::PeerId;
use crate::protocol::SendKind;

impl Router {
    /// Records that a peer knows neither members nor messages that change. That lasts until it stops or restarts.
    pub(crate) fn note_older_peer(&self, peer: &PeerId) {
        let topology = self.topology.load();
        if let Some(link) = topology.link(&peer.node).filter(|it| it.member == *peer) {
            link.set_older();
        }
    }

    /// Refuses members and changes while an older node lives. It could not keep a copy of a conversation, and would take a
    /// change for a message.
    pub(super) fn check_upgraded(&self) -> Result<(), Refusal> {
        let topology = self.topology.load();
        let Some(older) = topology.links().find(|link| link.is_older()) else {
            return Ok(());
        };
        let node = older.node();
        let message = format!("not available until node {node} is upgraded");
        Err(Refusal::new(ErrorCode::Unreachable, message))
    }

    /// Like [`Self::check_upgraded`], but lets plain messages pass.
    pub(super) fn check_kind(&self, kind: &SendKind) -> Result<(), Refusal> {
        match kind {
            SendKind::Message => Ok(()),
            _ => self.check_upgraded(),
        }
    }
}
