//! Conversions for `gossip.proto`: failure detector packets and member list exchanges.

use std::sync::Arc;

use bytes::{Buf, BufMut};
use foca::{Header, State};
use prost::Message as _;
use ringpost_base::config::Config;
use ringpost_base::id::{Generation, NodeId, ZoneName};
use ringpost_cluster::membership::{Exchange, HealthFeedback, Identity, Record};
use ringpost_cluster::ring::view::{Disk, DiskState, Member, MemberState, Unstable};

use super::field::{ensure, number, required};
use super::proto::gossip_header::{IndirectProbe, Kind};
use super::{Wire, WireError, proto};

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
        write(&header.clone().into_proto(), buffer)
    }

    fn decode_header(&mut self, buffer: impl Buf) -> Result<Header<Identity>, WireError> {
        read(buffer)
    }

    fn encode_member(&mut self, member: &Record, buffer: impl BufMut) -> Result<(), WireError> {
        write(&member.clone().into_proto(), buffer)
    }

    fn decode_member(&mut self, buffer: impl Buf) -> Result<Record, WireError> {
        read(buffer)
    }
}

fn write(message: &impl prost::Message, mut buffer: impl BufMut) -> Result<(), WireError> {
    // prost writes nothing if the message does not fit, as foca requires.
    let written = message.encode_length_delimited(&mut buffer);
    written.map_err(|_| WireError::PacketFull)
}

fn read<T: Wire<Proto: prost::Message + Default>>(buffer: impl Buf) -> Result<T, WireError> {
    T::from_proto(T::Proto::decode_length_delimited(buffer)?)
}

impl proto::GossipPacket {
    /// Returns the node that the packet claims to come from.
    pub fn sender(&self) -> Result<NodeId, WireError> {
        read(&*self.packet).map(|header: Header<Identity>| header.src.id.clone())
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
            from: Some(exchange.from.into_proto()),
            digest: exchange.digest,
            members: exchange.members.into_proto(),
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
        let members = list.members.into_iter().map(Record::from_proto);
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

impl Wire for Identity {
    type Proto = proto::Member;

    fn into_proto(self) -> Self::Proto {
        proto::Member {
            id: self.id.clone().into_proto(),
            generation: self.generation.0,
            revision: self.revision,
            peer: self.peer.to_string(),
            url: self.url.to_string(),
            weight: self.weight.into(),
            zone: self.zone.as_ref().map_or("", ZoneName::as_str).to_owned(),
            replicas: self.replicas.into(),
            draining: self.draining,
            leaving: self.leaving,
            restarts: self.restarts,
            unstable: i32::from(match self.unstable {
                None => proto::Unstable::Unspecified,
                Some(Unstable::Slow) => proto::Unstable::Slow,
                Some(Unstable::Flapping) => proto::Unstable::Flapping,
            }),
            disk: self.disk.map(Disk::into_proto),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let zone = ZoneName::new(&proto.zone).ok();
        ensure(zone.is_some() || proto.zone.is_empty(), "zone")?;
        let unstable = match proto.unstable() {
            proto::Unstable::Unspecified => None,
            proto::Unstable::Slow => Some(Unstable::Slow),
            proto::Unstable::Flapping => Some(Unstable::Flapping),
        };
        let member = Member {
            id: NodeId::from_proto(proto.id)?,
            generation: Generation(number(proto.generation)?),
            revision: proto.revision,
            peer: address(proto.peer)?,
            url: address(proto.url)?,
            weight: number(proto.weight)?,
            zone,
            replicas: number(proto.replicas)?,
            draining: proto.draining,
            leaving: proto.leaving,
            restarts: proto.restarts,
            unstable,
            disk: proto.disk.map(Disk::from_proto).transpose()?,
            state: MemberState::Alive,
        };
        ensure((1..=Config::WEIGHT_MAX).contains(&member.weight), "weight")?;
        ensure(
            (1..=Config::REPLICAS_MAX).contains(&member.replicas),
            "number of replicas",
        )?;
        Ok(Self::new(member))
    }
}

impl Wire for Disk {
    type Proto = proto::Disk;

    fn into_proto(self) -> Self::Proto {
        let state = i32::from(match self.state {
            DiskState::Working => proto::DiskState::Working,
            DiskState::Failed => proto::DiskState::Failed,
            DiskState::Rejecting => proto::DiskState::Rejecting,
        });
        proto::Disk { state }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let state = match proto.state() {
            proto::DiskState::Working => DiskState::Working,
            proto::DiskState::Rejecting => DiskState::Rejecting,
            proto::DiskState::Failed => DiskState::Failed,
            proto::DiskState::Unspecified => return Err(WireError::UnknownKind("disk state")),
        };
        Ok(Self { state })
    }
}

/// Reads a member's client URL or its `host:port`. Neither may contain control characters or
/// spaces.
fn address(field: String) -> Result<Arc<str>, WireError> {
    let is_visible = field.bytes().all(|byte| byte.is_ascii_graphic());
    ensure(is_visible && field.len() <= ADDRESS_BYTES_MAX, "address")?;
    Ok(field.into())
}

impl Wire for Record {
    type Proto = proto::MemberRecord;

    fn into_proto(self) -> Self::Proto {
        proto::MemberRecord {
            incarnation: self.incarnation().into(),
            liveness: self.state().into_proto(),
            member: Some(self.id().clone().into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let member = required(proto.member)?;
        let incarnation = number(proto.incarnation)?;
        Ok(Self::new(
            member,
            incarnation,
            State::from_proto(proto.liveness)?,
        ))
    }
}

impl Wire for State {
    type Proto = i32;

    fn into_proto(self) -> Self::Proto {
        i32::from(match self {
            Self::Alive => proto::Liveness::Alive,
            Self::Suspect => proto::Liveness::Suspect,
            Self::Down => proto::Liveness::Down,
        })
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        match proto::Liveness::try_from(proto) {
            Ok(proto::Liveness::Alive) => Ok(Self::Alive),
            Ok(proto::Liveness::Suspect) => Ok(Self::Suspect),
            Ok(proto::Liveness::Down) => Ok(Self::Down),
            Ok(proto::Liveness::Unspecified) | Err(_) => Err(WireError::UnknownKind("liveness")),
        }
    }
}

impl Wire for Header<Identity> {
    type Proto = proto::GossipHeader;

    fn into_proto(self) -> Self::Proto {
        proto::GossipHeader {
            sender: Some(self.src.into_proto()),
            incarnation: self.src_incarnation.into(),
            receiver: Some(self.dst.into_proto()),
            kind: Some(self.message.into_proto()),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
        let kind = proto.kind.ok_or(WireError::UnknownKind("packet"))?;
        Ok(Self {
            src: required(proto.sender)?,
            src_incarnation: number(proto.incarnation)?,
            dst: required(proto.receiver)?,
            message: foca::Message::from_proto(kind)?,
        })
    }
}

impl Wire for foca::Message<Identity> {
    type Proto = Kind;

    fn into_proto(self) -> Self::Proto {
        let probe = |member: Identity, number: u8| IndirectProbe {
            member: Some(member.into_proto()),
            number: number.into(),
        };
        match self {
            Self::Ping(probe_number) => Kind::Ping(probe_number.into()),
            Self::Ack(probe_number) => Kind::Ack(probe_number.into()),
            Self::PingReq {
                target,
                probe_number,
            } => Kind::PingRequest(probe(target, probe_number)),
            Self::IndirectPing {
                origin,
                probe_number,
            } => Kind::IndirectPing(probe(origin, probe_number)),
            Self::IndirectAck {
                target,
                probe_number,
            } => Kind::IndirectAck(probe(target, probe_number)),
            Self::ForwardedAck {
                origin,
                probe_number,
            } => Kind::ForwardedAck(probe(origin, probe_number)),
            Self::Gossip => Kind::Gossip(proto::Empty {}),
            Self::Announce => Kind::Announce(proto::Empty {}),
            Self::Feed => Kind::Feed(proto::Empty {}),
            Self::Broadcast => Kind::Broadcast(proto::Empty {}),
            Self::TurnUndead => Kind::TurnUndead(proto::Empty {}),
        }
    }

    fn from_proto(proto: Self::Proto) -> Result<Self, WireError> {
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
            Kind::Gossip(_) => Self::Gossip,
            Kind::Announce(_) => Self::Announce,
            Kind::Feed(_) => Self::Feed,
            Kind::Broadcast(_) => Self::Broadcast,
            Kind::TurnUndead(_) => Self::TurnUndead,
        })
    }
}
