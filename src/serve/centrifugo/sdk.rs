//! The capabilities and quirks of each Centrifugo SDK. This is the only module that inspects an
//! SDK's name.

/// The client behavior that the node has to adapt to.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sdk {
    /// Whether the client handles the `subscribe` push, which lets the node update its position in
    /// a server-side subscription. If not, the client must reconnect to get a new position.
    pub handles_subscribe_push: bool,
    /// Whether the client automatically resends the application's subscriptions after each
    /// `connect`, and then promptly responds to a ping. Such a subscription may take over a
    /// conversation, so the node waits for it. See [`Pause`](super::pause::Pause).
    pub resubscribes: bool,
    /// Whether the client discards server-side subscriptions that are missing from the next
    /// `connect` reply. For clients that keep them, see
    /// [`StaleRooms`](super::positions::StaleRooms).
    pub forgets_unlisted_channels: bool,
}

impl Sdk {
    /// Identifies the SDK from the `name` field of a `connect` command.
    pub fn from_name(name: &str) -> Self {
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
            // Versions up to 0.5 ignore the push, and then drop all of the channel's messages.
            // Later versions handle it, but do not report a version, so we cannot tell them apart.
            "python" => Self {
                handles_subscribe_push: false,
                resubscribes: true,
                forgets_unlisted_channels: true,
            },
            // Every SDK sends a name, so this is a custom client that follows our documentation.
            "" => Self {
                handles_subscribe_push: true,
                resubscribes: false,
                forgets_unlisted_channels: false,
            },
            // Either an untested SDK, or an application that overrides the name. Assume nothing.
            _ => Self {
                handles_subscribe_push: false,
                resubscribes: false,
                forgets_unlisted_channels: false,
            },
        }
    }
}
