//! What each client library can do. No other file looks at the name of a library.

/// The behaviour of a client, as far as the node has to adapt to it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Library {
    /// The client handles the push `subscribe`, so the node can give it a new position in a server-side subscription.
    /// Otherwise the client has to connect again to get one.
    pub handles_subscribe_push: bool,
    /// After each `connect` the client repeats its program's subscriptions by itself, and then answers a ping at once. Such a
    /// subscription may take over a conversation, so the node pauses for it; see [`Pause`](super::pause::Pause).
    pub resubscribes: bool,
    /// The client forgets a server-side subscription that the reply to its next `connect` does not list. Otherwise see
    /// [`StaleRooms`](super::positions::StaleRooms).
    pub forgets_unlisted_channels: bool,
}

impl Library {
    /// Looks up the `name` in a `connect` command.
    pub fn named(name: &str) -> Self {
        match name {
            "js" => Self {
                handles_subscribe_push: true,
                resubscribes: true,
                forgets_unlisted_channels: true,
            },
            "go" => Self {
                handles_subscribe_push: true,
                resubscribes: true,
                forgets_unlisted_channels: false,
            },
            // Up to version 0.5 it ignores the push, and then drops all messages of the channel. Later versions handle the
            // push, but they send no version, so the node cannot tell them apart.
            "python" => Self {
                handles_subscribe_push: false,
                resubscribes: true,
                forgets_unlisted_channels: true,
            },
            // Libraries send a name. This client was written by hand, from our documentation.
            "" => Self {
                handles_subscribe_push: true,
                resubscribes: false,
                forgets_unlisted_channels: false,
            },
            // We have not tested this library, or its program has chosen a name of its own. Rely on nothing.
            _ => Self {
                handles_subscribe_push: false,
                resubscribes: false,
                forgets_unlisted_channels: false,
            },
        }
    }
}
