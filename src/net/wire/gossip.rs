//! Conversions for `gossip.proto`: failure detector packets and member list exchanges.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes};
use foca::{Header, State};
use prost::Message;
use ringpost_base::config::NodeConfig;
use ringpost_base::id::{Generation, NodeId, ZoneName};
use ringpost_cluster::membership::{Exchange, HealthFeedback, Identity, Record};
use ringpost_cluster::ring::PREFERENCE_MAX;
use ringpost_cluster::ring::view::{Member, MemberState, Metadata, Unstable};

use super::proto::gossip_header::{IndirectProbe, Kind};
use super::{WireError, ensure, number, proto, required};

/// Maximum length of a member's `host:port` or URL.
const ADDRESS_BYTES_MAX: usize = 1024;

/// Encodes and decodes foca's packets. Each header and each member is length-prefixed.
#[derive(Debug, Clone, Copy, Default)]
pub struct GossipCodec;

impl foca::Codec<Identity> for GossipCodec {
    type Error = WireError;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        buffer: impl BufMut,
    ) -> Result<(), WireError> {
        write(&proto::GossipHeader::from(header.clone()), buffer)
    }

    fn decode_header(&mut self, buffer: impl Buf) -> Result<Header<Identity>, WireError> {
        read_header(buffer)
    }

    fn encode_member(&mut self, member: &Record, buffer: impl BufMut) -> Result<(), WireError> {
        write(&proto::MemberRecord::from(member.clone()), buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Record, WireError> {
        proto::MemberRecord::decode_length_delimited(buffer)?.try_into()
    }
}

fn write(message: &impl Message, mut buffer: impl BufMut) -> Result<(), WireError> {
    // prost writes nothing if the message does not fit, as foca requires.
    let written = message.encode_length_delimited(&mut buffer);
    written.map_err(|_| WireError::PacketFull)
}

fn read_header(buffer: impl Buf) -> Result<Header<Identity>, WireError> {
    proto::GossipHeader::decode_length_delimited(buffer)?.try_into()
}

impl proto::GossipPacket {
    /// Returns the node that the packet claims to come from.
    pub fn sender(&self) -> Result<NodeId, WireError> {
        read_header(&*self.packet).map(|header| header.src.id.clone())
    }
}

impl proto::MemberList {
    /// Returns the node that the list claims to come from.
    pub fn sender(&self) -> Result<NodeId, WireError> {
        required(self.from.clone()).map(|from: Record| from.id().id.clone())
    }
}

/// Omits the caller and the time, which the gossip driver adds before the call.
impl From<Exchange> for proto::MemberList {
    fn from(exchange: Exchange) -> Self {
        Self {
            from: Some(exchange.from.into()),
            digest: exchange.digest,
            members: exchange.members.into_iter().map(Into::into).collect(),
            is_late: exchange.feedback.is_late,
            outages: exchange.feedback.outages,
            ..Self::default()
        }
    }
}

/// Skips invalid members.
impl TryFrom<proto::MemberList> for Exchange {
    type Error = WireError;

    fn try_from(list: proto::MemberList) -> Result<Self, WireError> {
        let members = list.members.into_iter().map(Record::try_from);
        Ok(Self {
            from: required(list.from)?,
            digest: list.digest,
            feedback: HealthFeedback {
                is_late: list.is_late,
                outages: list.outages,
            },
            members: members.filter_map(Result::ok).collect(),
        })
    }
}

impl From<Identity> for proto::Member {
    fn from(value: Identity) -> Self {
        Self {
            id: value.id.as_str().to_owned(),
            generation: value.generation.0,
            revision: value.revision,
            peer: value.peer.to_string(),
            url: value.url.to_string(),
            weight: value.weight.into(),
            zone: value.zone.as_ref().map_or("", ZoneName::as_str).to_owned(),
            draining: value.draining,
            leaving: value.leaving,
            restarts: value.restarts,
            unstable: i32::from(match value.unstable {
                None => proto::Unstable::Unspecified,
                Some(Unstable::Slow) => proto::Unstable::Slow,
                Some(Unstable::Flapping) => proto::Unstable::Flapping,
            }),
            is_unfit: !value.metadata.is_fit,
            stable_min: value.metadata.stable_min.into(),
            data: Bytes::from_owner(Arc::clone(&value.metadata.data)),
        }
    }
}

impl TryFrom<proto::Member> for Identity {
    type Error = WireError;

    fn try_from(proto: proto::Member) -> Result<Self, WireError> {
        let zone = ZoneName::new(&proto.zone).ok();
        ensure(zone.is_some() || proto.zone.is_empty(), "zone")?;
        let unstable = match proto.unstable() {
            proto::Unstable::Unspecified => None,
            proto::Unstable::Slow => Some(Unstable::Slow),
            proto::Unstable::Flapping => Some(Unstable::Flapping),
        };
        ensure(proto.data.len() <= Metadata::DATA_BYTES_MAX, "metadata")?;
        let member = Member {
            id: NodeId::new(&proto.id).map_err(|_| WireError::Invalid("node id"))?,
            generation: Generation(number(proto.generation)?),
            revision: proto.revision,
            peer: address(proto.peer)?,
            url: address(proto.url)?,
            weight: number(proto.weight)?,
            zone,
            draining: proto.draining,
            leaving: proto.leaving,
            restarts: proto.restarts,
            unstable,
            metadata: Metadata {
                is_fit: !proto.is_unfit,
                stable_min: number(proto.stable_min)?,
                // A slice would keep the whole receive buffer alive.
                data: (*proto.data).into(),
            },
            state: MemberState::Alive,
        };
        ensure(
            (1..=NodeConfig::WEIGHT_MAX).contains(&member.weight),
            "weight",
        )?;
        let stable_min = usize::from(member.metadata.stable_min);
        ensure(stable_min <= PREFERENCE_MAX, "number of stable members")?;
        Ok(Self::new(member))
    }
}

/// Reads a member's client URL or its `host:port`. Neither may contain control characters or
/// spaces.
fn address(field: String) -> Result<Arc<str>, WireError> {
    let is_visible = field.bytes().all(|byte| byte.is_ascii_graphic());
    ensure(is_visible && field.len() <= ADDRESS_BYTES_MAX, "address")?;
    Ok(field.into())
}

impl From<Record> for proto::MemberRecord {
    fn from(value: Record) -> Self {
        Self {
            incarnation: value.incarnation().into(),
            liveness: proto::Liveness::from(value.state()).into(),
            member: Some(value.id().clone().into()),
        }
    }
}

impl TryFrom<proto::MemberRecord> for Record {
    type Error = WireError;

    fn try_from(proto: proto::MemberRecord) -> Result<Self, WireError> {
        let state = proto.liveness().try_into()?;
        let member = required(proto.member)?;
        let incarnation = number(proto.incarnation)?;
        Ok(Self::new(member, incarnation, state))
    }
}

impl From<State> for proto::Liveness {
    fn from(value: State) -> Self {
        match value {
            State::Alive => Self::Alive,
            State::Suspect => Self::Suspect,
            State::Down => Self::Down,
        }
    }
}

impl TryFrom<proto::Liveness> for State {
    type Error = WireError;

    fn try_from(proto: proto::Liveness) -> Result<Self, WireError> {
        match proto {
            proto::Liveness::Alive => Ok(Self::Alive),
            proto::Liveness::Suspect => Ok(Self::Suspect),
            proto::Liveness::Down => Ok(Self::Down),
            proto::Liveness::Unspecified => Err(WireError::UnknownKind("liveness")),
        }
    }
}

impl From<Header<Identity>> for proto::GossipHeader {
    fn from(value: Header<Identity>) -> Self {
        Self {
            sender: Some(value.src.into()),
            incarnation: value.src_incarnation.into(),
            receiver: Some(value.dst.into()),
            kind: Some(value.message.into()),
        }
    }
}

impl TryFrom<proto::GossipHeader> for Header<Identity> {
    type Error = WireError;

    fn try_from(proto: proto::GossipHeader) -> Result<Self, WireError> {
        let kind = proto.kind.ok_or(WireError::UnknownKind("packet"))?;
        Ok(Self {
            src: required(proto.sender)?,
            src_incarnation: number(proto.incarnation)?,
            dst: required(proto.receiver)?,
            message: kind.try_into()?,
        })
    }
}

impl From<foca::Message<Identity>> for Kind {
    fn from(value: foca::Message<Identity>) -> Self {
        let probe = |member: Identity, number: u8| IndirectProbe {
            member: Some(member.into()),
            number: number.into(),
        };
        match value {
            foca::Message::Ping(probe_number) => Self::Ping(probe_number.into()),
            foca::Message::Ack(probe_number) => Self::Ack(probe_number.into()),
            foca::Message::PingReq {
                target,
                probe_number,
            } => Self::PingRequest(probe(target, probe_number)),
            foca::Message::IndirectPing {
                origin,
                probe_number,
            } => Self::IndirectPing(probe(origin, probe_number)),
            foca::Message::IndirectAck {
                target,
                probe_number,
            } => Self::IndirectAck(probe(target, probe_number)),
            foca::Message::ForwardedAck {
                origin,
                probe_number,
            } => Self::ForwardedAck(probe(origin, probe_number)),
            foca::Message::Gossip => Self::Gossip(()),
            foca::Message::Announce => Self::Announce(()),
            foca::Message::Feed => Self::Feed(()),
            foca::Message::Broadcast => Self::Broadcast(()),
            foca::Message::TurnUndead => Self::TurnUndead(()),
        }
    }
}

impl TryFrom<Kind> for foca::Message<Identity> {
    type Error = WireError;

    fn try_from(proto: Kind) -> Result<Self, WireError> {
        Ok(match proto {
            Kind::Ping(probe_number) => Self::Ping(number(probe_number)?),
            Kind::Ack(probe_number) => Self::Ack(number(probe_number)?),
            Kind::PingRequest(probe) => Self::PingReq {
                target: required(probe.member)?,
                probe_number: number(probe.number)?,
            },
            Kind::IndirectPing(probe) => Self::IndirectPing {
                origin: required(probe.member)?,
                probe_number: number(probe.number)?,
            },
            Kind::IndirectAck(probe) => Self::IndirectAck {
                target: required(probe.member)?,
                probe_number: number(probe.number)?,
            },
            Kind::ForwardedAck(probe) => Self::ForwardedAck {
                origin: required(probe.member)?,
                probe_number: number(probe.number)?,
            },
            Kind::Gossip(()) => Self::Gossip,
            Kind::Announce(()) => Self::Announce,
            Kind::Feed(()) => Self::Feed,
            Kind::Broadcast(()) => Self::Broadcast,
            Kind::TurnUndead(()) => Self::TurnUndead,
        })
    }
}
