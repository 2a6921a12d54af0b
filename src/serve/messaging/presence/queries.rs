//! Runs presence queries from clients and backends, on the node that received them.
//!
//! A room's owner can list the room's clients from its roster. A user's owner only knows which
//! nodes the user's sessions are on, so those nodes are queried in a second step. This keeps
//! sessions free of any overhead until a list is actually requested.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::Set;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_protocol::api::query::ROOM_USERS_MAX;
use ringpost_protocol::api::user::GetUser;
use ringpost_protocol::client::presence::{Clients, SESSION_LIST_BYTES};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{Reply, RequestId};
use ringpost_protocol::link::{CheckOnline, ListClients, ListUsers, Online, Request};

use crate::limits::work;
use crate::subsystem::{
    Caller, Context, Effects, GatherId, Gathers, OpenRequest, PeerRequest, Response, SessionHandle,
};

/// A presence query. Its caller receives `None` if a node does not respond within
/// `--request-timeout`.
#[derive(Debug)]
pub enum Query {
    /// Checks which of these users are online.
    Online(Vec<UserId>, Caller<Option<Vec<(UserId, bool)>>>),
    /// Lists a page of a room's users, starting after the given user, if any.
    Users(RoomName, Option<UserId>, Caller<Option<RosterPage>>),
    /// Counts a stream's clients, and lists as many as fit in the given number of bytes.
    Clients(StreamKey, u32, Caller<Option<Clients>>),
}

impl Query {
    /// Builds a client's query for which of `users` are online.
    pub fn online<S: SessionHandle>(session: &Arc<S>, id: &str, users: Vec<UserId>) -> Self {
        let session = Arc::clone(session);
        let id = RequestId::new(id);
        let respond = move |online| {
            let Some(online) = online else {
                let message = "a user's node did not respond";
                return session.fail(&id, Rejection::new(ErrorCode::Unreachable, message));
            };
            session.send_reply(Reply::Presence { id, online });
        };
        Self::Online(users, Caller::new(respond))
    }

    /// Builds a client's query for the users in a room.
    pub fn users<S: SessionHandle>(
        session: &Arc<S>,
        id: &str,
        room: RoomName,
        after: Option<UserId>,
    ) -> Self {
        let request = OpenRequest::begin(session, id, work::PAGE_US);
        let queried = room.clone();
        let respond = move |page: Option<RosterPage>| {
            let Some(page) = page else {
                return request.unanswered("the room's node did not respond");
            };
            let id = request.id.clone();
            request.respond(Reply::RoomPresence { id, room, page });
        };
        Self::Users(queried, after, Caller::new(respond))
    }

    /// Builds a client's query for a stream's clients. Unless `with_entries` is set, the reply
    /// contains only counts.
    pub fn clients<S: SessionHandle>(
        session: &Arc<S>,
        id: &str,
        key: StreamKey,
        with_entries: bool,
    ) -> Self {
        let (estimate, bytes_max) = if with_entries {
            (work::PAGE_US, SESSION_LIST_BYTES)
        } else {
            (0, 0)
        };
        let request = OpenRequest::begin(session, id, estimate);
        let respond = move |clients: Option<Clients>| {
            let Some(clients) = clients else {
                return request.unanswered("a node with clients of the channel did not respond");
            };
            let id = request.id.clone();
            request.respond(Reply::Clients { id, clients });
        };
        Self::Clients(key, bytes_max, Caller::new(respond))
    }
}

/// This node's queries that are waiting for multiple nodes. Their number is bounded by the limits
/// on sessions and backends.
///
/// They need no deadline of their own, because each request has one.
#[derive(Debug, Default)]
pub struct Queries {
    online: Gathers<OnlineUsers>,
    clients: Gathers<ClientLists>,
    requests: Effects<PeerRequest<PendingQuery>>,
}

/// A query to a node that is awaiting its response.
#[derive(Debug)]
pub enum PendingQuery {
    /// The subset of a query's users that share one owner.
    Online(GatherId, Vec<UserId>),
    Users(Caller<Option<RosterPage>>),
    RoomClients(Caller<Option<Clients>>),
    /// Asks a user's owner which nodes the user's sessions are on.
    Sessions {
        inbox: StreamKey,
        bytes_max: u32,
        deadline: Duration,
        caller: Caller<Option<Clients>>,
    },
    /// Asks one of those nodes for its clients.
    NodeClients(GatherId),
}

#[derive(Debug)]
struct OnlineUsers {
    expected: usize,
    results: Vec<(UserId, bool)>,
    caller: Caller<Option<Vec<(UserId, bool)>>>,
}

#[derive(Debug)]
struct ClientLists {
    nodes: usize,
    bytes_max: u32,
    lists: Vec<Clients>,
    caller: Caller<Option<Clients>>,
}

impl ClientLists {
    fn finish(self) {
        let is_complete = self.lists.len() == self.nodes;
        let count = self.lists.iter().map(|list| list.clients).sum();
        let entries = self.lists.into_iter().flat_map(|list| list.entries);
        let all = Clients::new(count, count.min(1), entries, self.bytes_max);
        self.caller.respond(is_complete.then_some(all));
    }
}

impl Queries {
    pub fn next_request(&mut self) -> Option<PeerRequest<PendingQuery>> {
        self.requests.pop()
    }

    pub fn begin(&mut self, ctx: &Context<'_>, query: Query) {
        let deadline = ctx.deadline();
        let (key, request, pending) = match query {
            Query::Online(users, caller) => return self.query_online(ctx, users, caller),
            Query::Users(room, after, caller) => {
                let key = StreamKey::Room(room.clone());
                let max = ROOM_USERS_MAX;
                let request = Request::call(ListUsers { room, after, max });
                (key, request, PendingQuery::Users(caller))
            }
            Query::Clients(StreamKey::Inbox(user), bytes_max, caller) => {
                let pending = PendingQuery::Sessions {
                    inbox: StreamKey::from(&user),
                    bytes_max,
                    deadline,
                    caller,
                };
                (
                    StreamKey::from(&user),
                    Request::call(GetUser(user)),
                    pending,
                )
            }
            Query::Clients(key, bytes_max, caller) => {
                let pending = PendingQuery::RoomClients(caller);
                (
                    key.clone(),
                    Request::call(ListClients { key, bytes_max }),
                    pending,
                )
            }
        };
        self.send(ctx, ctx.owner_of(&key), request, pending, deadline);
    }

    pub fn resume(&mut self, ctx: &Context<'_>, pending: PendingQuery, response: Response) {
        match pending {
            // One owner has responded or failed. Respond once all of them have.
            PendingQuery::Online(id, users) => {
                if let (Some(query), Ok(Online(online))) =
                    (self.online.state(id), response.into_reply::<CheckOnline>())
                {
                    query.results.extend(users.into_iter().zip(online));
                }
                if let Some(query) = self.online.end_part(id) {
                    let is_complete = query.results.len() == query.expected;
                    query.caller.respond(is_complete.then_some(query.results));
                }
            }
            PendingQuery::Users(caller) => caller.respond(response.into_reply::<ListUsers>().ok()),
            PendingQuery::RoomClients(caller) => {
                caller.respond(response.into_reply::<ListClients>().ok());
            }
            PendingQuery::Sessions {
                inbox,
                bytes_max,
                deadline,
                caller,
            } => {
                let Ok(report) = response.into_reply::<GetUser>() else {
                    return caller.respond(None);
                };
                // We now know which nodes the user's sessions are on. Query each of them.
                let nodes = report.sessions.into_iter().map(|session| session.node);
                let nodes: Set<NodeId> = nodes.collect();
                let lists = ClientLists {
                    nodes: nodes.len(),
                    bytes_max,
                    lists: Vec::new(),
                    caller,
                };
                if nodes.is_empty() {
                    return lists.finish();
                }
                let id = self.clients.begin(nodes.len(), Duration::MAX, lists);
                for node in nodes {
                    let key = inbox.clone();
                    let request = Request::call(ListClients { key, bytes_max });
                    self.send(ctx, &node, request, PendingQuery::NodeClients(id), deadline);
                }
            }
            PendingQuery::NodeClients(id) => {
                if let (Some(query), Ok(list)) =
                    (self.clients.state(id), response.into_reply::<ListClients>())
                {
                    query.lists.push(list);
                }
                if let Some(query) = self.clients.end_part(id) {
                    query.finish();
                }
            }
        }
    }

    fn query_online(
        &mut self,
        ctx: &Context<'_>,
        users: Vec<UserId>,
        caller: Caller<Option<Vec<(UserId, bool)>>>,
    ) {
        if users.is_empty() {
            return caller.respond(Some(Vec::new()));
        }
        let query = OnlineUsers {
            expected: users.len(),
            results: Vec::new(),
            caller,
        };
        let mut by_owner: BTreeMap<&NodeId, Vec<UserId>> = BTreeMap::new();
        for user in users {
            let owner = ctx.owner_of(&StreamKey::from(&user));
            by_owner.entry(owner).or_default().push(user);
        }
        let id = self.online.begin(by_owner.len(), Duration::MAX, query);
        for (owner, users) in by_owner {
            let request = Request::call(CheckOnline(users.clone()));
            let pending = PendingQuery::Online(id, users);
            self.send(ctx, owner, request, pending, ctx.deadline());
        }
    }

    fn send(
        &mut self,
        ctx: &Context<'_>,
        node: &NodeId,
        request: Request,
        pending: PendingQuery,
        deadline: Duration,
    ) {
        let request = PeerRequest::new(ctx, node, request, Some(pending));
        self.requests
            .push(request.until(deadline).even_if_disconnected());
    }
}
