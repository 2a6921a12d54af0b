//! The conversions of `members.proto`: what nodes know about the members of their cluster.

use super::field::{ensure, number};
use super::{Wire, WireError, proto};
use crate::config::Config;
use crate::id::{Generation, NodeId};
use crate::membership::known::KnownMember;

impl Wire for KnownMember {
    type Proto = proto::KnownMember;

    fn into_proto(self) -> Self::Proto {
        proto::KnownMember {
            id: self.id.into_proto(),
            generation: self.generation.0,
            disk: self.disk,
            seen_ms: self.seen_ms,
            absent_ms: self.absent_ms,
            min_copies: self.min_copies.into(),
            has_left: self.has_left,
            lost_min_copies: self.lost_min_copies.map(u32::from),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        Ok(Self {
            id: NodeId::from_proto(proto.id)?,
            generation: Generation(number(proto.generation)?),
            disk: proto.disk,
            seen_ms: number(proto.seen_ms)?,
            absent_ms: number(proto.absent_ms)?,
            min_copies: copies(proto.min_copies)?,
            has_left: proto.has_left,
            lost_min_copies: proto.lost_min_copies.map(copies).transpose()?,
        })
    }
}

/// Reads a number of copies.
fn copies(field: u32) -> Result<u8, WireError> {
    let copies = number(field)?;
    let is_possible = (1..=Config::REPLICAS_MAX).contains(&copies);
    ensure(is_possible, "number of copies").map(|()| copies)
}
