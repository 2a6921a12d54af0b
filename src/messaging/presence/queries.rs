//! Questions of clients and backends about presence, on the node that was asked.
//!
//! The owner of a room has its clients in its roster. The owner of a user knows only the nodes of the user's sessions, and those
//! are asked next. So a session costs nothing for a list that nobody asks for.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost_base::util::map::Set;
use ringpost_protocol::api::query::ROOM_USERS_MAX;
use ringpost_protocol::client::presence::{Clients, SESSION_LIST_BYTES};
use ringpost_protocol::client::room::RosterPage;
use ringpost_protocol::client::{Reply, RequestId};
use ringpost_protocol::link::{Answer, Question, Request};

use crate::limits::work;
use crate::subsystem::{
    Caller, Context, Effects, GatherId, Gathers, OpenRequest, PeerRequest, SessionHandle,
};

/// A question about presence. Its caller gets `None` if a node has not answered within `--request-timeout`.
#[derive(Debug)]
pub enum Query {
    /// Which of these users are online?
    Online(Vec<UserId>, Caller<Option<Vec<(UserId, bool)>>>),
    /// Who is in a room? The page begins after the user, if one is given.
    Users(RoomName, Option<UserId>, Caller<Option<RosterPage>>),
    /// Which clients does a stream have? As many are listed as fit into so many bytes.
    Clients(StreamKey, u32, Caller<Option<Clients>>),
}

impl Query {
    /// Returns a client's question who of `users` is online.
    pub fn online<S: SessionHandle>(session: &Arc<S>, id: &str, users: Vec<UserId>) -> Self {
        let (session, id) = (Arc::clone(session), RequestId::new(id));
        let answer = move |online| {
            let Some(online) = online else {
                let message = "a user's node did not answer";
                return session.fail(&id, Rejection::new(ErrorCode::Unreachable, message));
            };
            session.send_reply(Reply::Presence { id, online });
        };
        Self::Online(users, Caller::new(answer))
    }

    /// Returns a client's question for the users in a room.
    pub fn users<S: SessionHandle>(
        session: &Arc<S>,
        id: &str,
        room: RoomName,
        after: Option<UserId>,
    ) -> Self {
        let request = OpenRequest::begin(session, id, work::PAGE_US);
        let asked = room.clone();
        let answer = move |page: Option<RosterPage>| {
            let Some(page) = page else {
                return request.unanswered("the room's node did not answer");
            };
            let id = request.id.clone();
            request.answer(Reply::RoomPresence { id, room, page });
        };
        Self::Users(asked, after, Caller::new(answer))
    }

    /// Returns a client's question for the clients of a stream: a list of them if it `lists`, and else only their numbers.
    pub fn clients<S: SessionHandle>(
        session: &Arc<S>,
        id: &str,
        key: StreamKey,
        lists: bool,
    ) -> Self {
        let (estimate, bytes_max) = if lists {
            (work::PAGE_US, SESSION_LIST_BYTES)
        } else {
            (0, 0)
        };
        let request = OpenRequest::begin(session, id, estimate);
        let answer = move |clients: Option<Clients>| {
            let Some(clients) = clients else {
                return request.unanswered("a node with clients of the channel did not answer");
            };
            let id = request.id.clone();
            request.answer(Reply::Clients { id, clients });
        };
        Self::Clients(key, bytes_max, Caller::new(answer))
    }
}

/// The queries of this node that wait for several others. The limits of sessions and backends bound their number.
///
/// They need no deadline here, because each of their requests has one.
#[derive(Debug, Default)]
pub struct Queries {
    online: Gathers<OnlineUsers>,
    clients: Gathers<ClientLists>,
    requests: Effects<PeerRequest<QueryAwaited>>,
}

/// A question for another node without a response yet.
#[derive(Debug)]
pub enum QueryAwaited {
    /// Some users of a query, which have the same owner.
    Online(GatherId, Vec<UserId>),
    Users(Caller<Option<RosterPage>>),
    RoomClients(Caller<Option<Clients>>),
    /// The owner of a user, who names the nodes of the user's sessions.
    Sessions {
        inbox: StreamKey,
        bytes_max: u32,
        deadline: Duration,
        caller: Caller<Option<Clients>>,
    },
    /// One of these nodes.
    NodeClients(GatherId),
}

#[derive(Debug)]
struct OnlineUsers {
    asked: usize,
    answered: Vec<(UserId, bool)>,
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
    fn answer(self) {
        let is_whole = self.lists.len() == self.nodes;
        let count = self.lists.iter().map(|list| list.clients).sum();
        let entries = self.lists.into_iter().flat_map(|list| list.entries);
        let all = Clients::new(count, count.min(1), entries, self.bytes_max);
        self.caller.answer(is_whole.then_some(all));
    }
}

impl Queries {
    pub fn next_request(&mut self) -> Option<PeerRequest<QueryAwaited>> {
        self.requests.pop()
    }

    pub fn begin(&mut self, ctx: &Context<'_>, query: Query) {
        let deadline = ctx.deadline();
        let (key, question, awaited) = match query {
            Query::Online(users, caller) => return self.ask_online(ctx, users, caller),
            Query::Users(room, after, caller) => {
                let (key, max) = (StreamKey::Room(room.clone()), ROOM_USERS_MAX);
                let question = Question::Roster { room, after, max };
                (key, question, QueryAwaited::Users(caller))
            }
            Query::Clients(StreamKey::Inbox(user), bytes_max, caller) => {
                let awaited = QueryAwaited::Sessions {
                    inbox: StreamKey::from(&user),
                    bytes_max,
                    deadline,
                    caller,
                };
                (StreamKey::from(&user), Question::Sessions(user), awaited)
            }
            Query::Clients(key, bytes_max, caller) => {
                let awaited = QueryAwaited::RoomClients(caller);
                (key.clone(), Question::Clients { key, bytes_max }, awaited)
            }
        };
        self.ask(ctx, ctx.owner_of(&key), question, awaited, deadline);
    }

    pub fn resume(&mut self, ctx: &Context<'_>, awaited: QueryAwaited, answer: Answer) {
        match (awaited, answer) {
            (QueryAwaited::Online(id, users), answer) => {
                if let (Some(query), Answer::Online(online)) = (self.online.state(id), answer) {
                    query.answered.extend(users.into_iter().zip(online));
                }
                if let Some(query) = self.online.end_part(id) {
                    let is_whole = query.answered.len() == query.asked;
                    query.caller.answer(is_whole.then_some(query.answered));
                }
            }
            (QueryAwaited::Users(caller), Answer::Roster(page)) => caller.answer(Some(page)),
            (QueryAwaited::Users(caller), _) => caller.answer(None),
            (QueryAwaited::RoomClients(caller), Answer::Clients(clients)) => {
                caller.answer(Some(clients));
            }
            (
                QueryAwaited::Sessions {
                    inbox,
                    bytes_max,
                    deadline,
                    caller,
                },
                Answer::Sessions(report),
            ) => {
                let nodes = report.sessions.into_iter().map(|session| session.node);
                let nodes: Set<NodeId> = nodes.collect();
                let lists = ClientLists {
                    nodes: nodes.len(),
                    bytes_max,
                    lists: Vec::new(),
                    caller,
                };
                if nodes.is_empty() {
                    return lists.answer();
                }
                let id = self.clients.begin(nodes.len(), Duration::MAX, lists);
                for node in nodes {
                    let key = inbox.clone();
                    let question = Question::Clients { key, bytes_max };
                    self.ask(
                        ctx,
                        &node,
                        question,
                        QueryAwaited::NodeClients(id),
                        deadline,
                    );
                }
            }
            (QueryAwaited::RoomClients(caller) | QueryAwaited::Sessions { caller, .. }, _) => {
                caller.answer(None);
            }
            (QueryAwaited::NodeClients(id), answer) => {
                if let (Some(query), Answer::Clients(list)) = (self.clients.state(id), answer) {
                    query.lists.push(list);
                }
                if let Some(query) = self.clients.end_part(id) {
                    query.answer();
                }
            }
        }
    }

    fn ask_online(
        &mut self,
        ctx: &Context<'_>,
        users: Vec<UserId>,
        caller: Caller<Option<Vec<(UserId, bool)>>>,
    ) {
        if users.is_empty() {
            return caller.answer(Some(Vec::new()));
        }
        let query = OnlineUsers {
            asked: users.len(),
            answered: Vec::new(),
            caller,
        };
        let mut by_owner: BTreeMap<&NodeId, Vec<UserId>> = BTreeMap::new();
        for user in users {
            let owner = ctx.owner_of(&StreamKey::from(&user));
            by_owner.entry(owner).or_default().push(user);
        }
        let id = self.online.begin(by_owner.len(), Duration::MAX, query);
        for (owner, users) in by_owner {
            let question = Question::Online(users.clone());
            let awaited = QueryAwaited::Online(id, users);
            self.ask(ctx, owner, question, awaited, ctx.deadline());
        }
    }

    fn ask(
        &mut self,
        ctx: &Context<'_>,
        node: &NodeId,
        question: Question,
        awaited: QueryAwaited,
        deadline: Duration,
    ) {
        let request = PeerRequest::new(ctx, node, Request::Ask(question), Some(awaited));
        self.requests
            .push(request.until(deadline).even_if_disconnected());
    }
}
