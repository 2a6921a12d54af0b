//! Buffers session commands for replay to cluster members that were down.
//!
//! A process that hangs or is partitioned away is considered down, and misses the commands that
//! backends issue in the meantime. If the same process returns, the commands are replayed to it. A
//! restarted process needs no replay, because none of the sessions that they applied to still
//! exist.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::PeerId;
use crate::api::sessions::{SessionAction, SessionCommand};

/// Maximum total size of the buffered commands. When it is exceeded, the oldest unsubscribes are
/// evicted first, and then the oldest other commands.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Approximate size of a command in memory, excluding its strings and lists.
const COMMAND_BYTES: usize = 256;
/// Maximum number of unsubscribe nonces to remember, after which the oldest are evicted. This is
/// several times as many unsubscribes as another member can buffer.
const NONCES_MAX: usize = 4 * BYTES_MAX / COMMAND_BYTES;
/// Maximum time for which a member can miss commands before it is marked as down.
const DETECTION_DELAY_MAX: Duration = Duration::from_secs(60);
const DOWN_MAX: Duration = Duration::from_hours(24);

/// The commands that members have missed while down. All times share one arbitrary origin.
#[derive(Debug, Default)]
pub struct ReplayBuffer {
    /// Commands that close sessions, oldest first.
    closes: VecDeque<BufferedCommand>,
    /// Commands that remove sessions from rooms, oldest first. Many backends issue these routinely.
    unsubscribes: VecDeque<BufferedCommand>,
    /// The combined size of both queues.
    bytes: usize,
    /// The nonces of the unsubscribes that this node has executed. They outlive the commands,
    /// because this node may be the one that is down, and receive a replay hours later.
    nonces: BTreeSet<u64>,
    /// The same nonces, oldest first.
    nonces_by_age: VecDeque<u64>,
    /// The members that are down, and the time from which each may have missed commands.
    down: BTreeMap<PeerId, Duration>,
}

#[derive(Debug)]
struct BufferedCommand {
    at: Duration,
    command: SessionCommand,
}

impl BufferedCommand {
    fn size(&self) -> usize {
        let SessionCommand { sessions, action } = &self.command;
        let text = match action {
            SessionAction::Close(Some(custom)) => &custom.reason,
            SessionAction::Unsubscribe {
                room: Some(room), ..
            } => room.as_str(),
            _ => "",
        };
        let user = sessions.user.as_ref().map_or(0, |user| user.as_str().len());
        COMMAND_BYTES + user + text.len() + size_of_val(&sessions.spared[..])
    }
}

impl ReplayBuffer {
    /// Buffers a command, which must have the same meaning if it is replayed hours later. Returns
    /// the number of commands evicted to make room.
    pub fn push(&mut self, now: Duration, command: SessionCommand) -> u64 {
        let buffered = BufferedCommand { at: now, command };
        self.bytes += buffered.size();
        match buffered.command.action {
            SessionAction::Unsubscribe { .. } => self.unsubscribes.push_back(buffered),
            _ => self.closes.push_back(buffered),
        }
        self.down
            .retain(|_, since| now.saturating_sub(*since) < DOWN_MAX);
        let recent = now.saturating_sub(DETECTION_DELAY_MAX);
        let cutoff = self.down.values().copied().fold(recent, Duration::min);
        for queue in [&mut self.closes, &mut self.unsubscribes] {
            let old = queue.partition_point(|buffered| buffered.at < cutoff);
            self.bytes -= queue
                .drain(..old)
                .map(|buffered| buffered.size())
                .sum::<usize>();
        }
        let mut evicted = 0;
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self
                .unsubscribes
                .pop_front()
                .or_else(|| self.closes.pop_front())
        {
            self.bytes -= oldest.size();
            evicted += 1;
        }
        evicted
    }

    /// Records the nonce of an unsubscribe. Returns whether it is new.
    pub fn note_nonce(&mut self, nonce: u64) -> bool {
        if !self.nonces.insert(nonce) {
            return false;
        }
        if self.nonces_by_age.len() == NONCES_MAX
            && let Some(oldest) = self.nonces_by_age.pop_front()
        {
            self.nonces.remove(&oldest);
        }
        self.nonces_by_age.push_back(nonce);
        true
    }

    /// Marks a member as down. It may also have missed commands during the preceding
    /// [`DETECTION_DELAY_MAX`].
    pub fn mark_down(&mut self, now: Duration, member: PeerId) {
        let since = now.saturating_sub(DETECTION_DELAY_MAX);
        // Earlier processes of the same node never return.
        self.down
            .retain(|known, _| known.node != member.node || *known == member);
        self.down.entry(member).or_insert(since);
    }

    /// Returns the commands that a member has missed: first those that close sessions, then the
    /// rest, each oldest first. Empty if the member was not down.
    pub fn missed_by(&self, member: &PeerId) -> Vec<SessionCommand> {
        let since = self.down.get(member);
        let all = self.closes.iter().chain(&self.unsubscribes);
        let missed = all.filter(|buffered| since.is_some_and(|since| buffered.at >= *since));
        missed.map(|buffered| buffered.command.clone()).collect()
    }

    /// Records that a member has received the commands that it missed.
    pub fn caught_up(&mut self, member: &PeerId) {
        self.down.remove(member);
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{Generation, NodeId};
    use ringpost_common::id::{SessionId, UserId};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn member(generation: u64) -> PeerId {
        PeerId {
            node: NodeId::new("n2").unwrap(),
            generation: Generation(generation),
        }
    }

    fn disconnect(number: usize) -> SessionCommand {
        SessionCommand::disconnect(UserId::new(&format!("u{number:07}")).unwrap())
    }

    fn unsubscribe(nonce: u64) -> SessionCommand {
        let action = SessionAction::Unsubscribe { room: None, nonce };
        SessionCommand {
            action,
            ..disconnect(0)
        }
    }

    #[test]
    fn replays_missed_commands_until_the_member_catches_up() {
        let mut missed = ReplayBuffer::default();
        missed.push(SECOND, disconnect(0));
        missed.push(100 * SECOND, disconnect(1));
        missed.mark_down(102 * SECOND, member(1));
        missed.push(500 * SECOND, disconnect(2));
        let both = [disconnect(1), disconnect(2)];
        assert_eq!(
            missed.missed_by(&member(1)),
            both,
            "the member went down before this node noticed"
        );
        assert_eq!(
            missed.missed_by(&member(1)),
            both,
            "the replay may not have arrived"
        );
        assert_eq!(
            missed.missed_by(&member(2)),
            [],
            "another process of the node"
        );
        missed.caught_up(&member(1));
        assert_eq!(missed.missed_by(&member(1)), []);
    }

    #[test]
    fn tracks_only_the_latest_process_of_a_node() {
        let mut missed = ReplayBuffer::default();
        for generation in 1..=100 {
            missed.mark_down(SECOND, member(generation));
        }
        assert_eq!(missed.down.len(), 1);
    }

    #[test]
    fn buffer_is_bounded_and_pruned_when_no_member_is_down() {
        const COMMANDS_MAX: usize = BYTES_MAX / (COMMAND_BYTES + 8);
        let mut missed = ReplayBuffer::default();
        for second in 0..1000 {
            missed.push(second * SECOND, disconnect(0));
        }
        assert!(missed.closes.len() < 70, "{}", missed.closes.len());
        missed.mark_down(1000 * SECOND, member(1));
        for number in 0..=COMMANDS_MAX {
            missed.push(1000 * SECOND, disconnect(number));
        }
        let buffered = missed.missed_by(&member(1));
        assert_eq!(buffered.len(), COMMANDS_MAX);
        assert_eq!(buffered[0], disconnect(1), "the oldest are dropped");
        missed.push(1000 * SECOND + DOWN_MAX, disconnect(0));
        assert_eq!(missed.closes.len(), 1);
    }

    #[test]
    fn limits_the_buffer_by_size_and_evicts_unsubscribes_first() {
        let mut missed = ReplayBuffer::default();
        missed.mark_down(SECOND, member(1));
        missed.push(SECOND, disconnect(0));
        let mut evicted = 0;
        for nonce in 0..1000 {
            let mut command = unsubscribe(nonce);
            command.sessions.spared = vec![SessionId(1); 1024];
            evicted += missed.push(SECOND, command);
        }
        let buffered = missed.missed_by(&member(1));
        assert_eq!(buffered[0], disconnect(0));
        assert_eq!(buffered.last().unwrap().action, unsubscribe(999).action);
        assert!(buffered.len() < BYTES_MAX / 8192);
        assert_eq!(buffered.len() as u64 + evicted, 1001);
    }

    #[test]
    fn nonces_outlive_their_commands_until_evicted() {
        let mut missed = ReplayBuffer::default();
        assert!(missed.note_nonce(0));
        missed.push(SECOND, unsubscribe(0));
        missed.push(1000 * SECOND, disconnect(0));
        assert!(missed.unsubscribes.is_empty() && !missed.note_nonce(0));
        assert!((1..=NONCES_MAX as u64).all(|nonce| missed.note_nonce(nonce)));
        assert_eq!(missed.nonces.len(), NONCES_MAX);
        assert!(!missed.note_nonce(1) && missed.note_nonce(0));
    }
}
