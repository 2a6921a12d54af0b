//! The list of RPCs, which lets tests and the fuzzer cover each of them.

use ringpost_chat::features::import::{CheckRooms, ImportRooms};
use ringpost_common::rpc::RpcType;

use super::MemoryPressure;
use super::backup::SaveStreams;
use super::cluster::{GetOwners, GiveUpRooms, ReadClock, Routing, UnderReplicated};
use super::commands::RunCommands;
use super::listeners::Announcement;
use super::presence::{CheckOnline, ListAnnouncedUsers, ListClients, ListUsers, Watch};
use super::sessions::{RelayCommand, ReplaceSession};
use super::storage::{Compact, Evict, Reindex, RemoveMessages, TrimFeed};
use crate::api::sessions::{GetNodeReport, ListRooms, SessionCommand};
use crate::api::user::GetUser;
use crate::inspect::Inspection;

/// Every RPC that is not a [command](ringpost_chat::Command).
pub const RPCS: &[RpcType] = &[
    RpcType::of::<Announcement>(),
    RpcType::of::<CheckOnline>(),
    RpcType::of::<CheckRooms>(),
    RpcType::of::<Compact>(),
    RpcType::of::<Evict>(),
    RpcType::of::<GetNodeReport>(),
    RpcType::of::<GetOwners>(),
    RpcType::of::<GetUser>(),
    RpcType::of::<GiveUpRooms>(),
    RpcType::of::<ImportRooms>(),
    RpcType::of::<Inspection>(),
    RpcType::of::<ListAnnouncedUsers>(),
    RpcType::of::<ListClients>(),
    RpcType::of::<ListRooms>(),
    RpcType::of::<ListUsers>(),
    RpcType::of::<MemoryPressure>(),
    RpcType::of::<ReadClock>(),
    RpcType::of::<Reindex>(),
    RpcType::of::<RelayCommand>(),
    RpcType::of::<RemoveMessages>(),
    RpcType::of::<ReplaceSession>(),
    RpcType::of::<Routing>(),
    RpcType::of::<RunCommands>(),
    RpcType::of::<SaveStreams>(),
    RpcType::of::<SessionCommand>(),
    RpcType::of::<TrimFeed>(),
    RpcType::of::<UnderReplicated>(),
    RpcType::of::<Watch>(),
];
