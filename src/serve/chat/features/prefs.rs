//! A member's private settings for a room, which are stored in the membership.

use ringpost_common::error::Outcome;
use ringpost_common::id::StreamKey;

use crate::model::limits::{DETAILS_BYTES, ID_BYTES};
use crate::model::{Key, MembershipRecord, Message, Operation, PrefsPatch, Version, Versioned};
use crate::state::Replica;

/// Returns the operation that applies a [`ChangeKind::Prefs`](crate::ChangeKind::Prefs) patch, or
/// `None` if it changes nothing.
///
/// # Errors
///
/// If the sender is not a member, returns [`Outcome::NoMember`] to a backend and
/// [`Outcome::NotAllowed`] to a client. Also fails if the result is too large or memory is short.
pub(super) fn patch_operation(
    replica: &Replica,
    room: &StreamKey,
    patch: &Message,
    version: Version,
) -> Result<Option<Operation>, Outcome> {
    let key = Key::Member(patch.sender());
    let Some((member, added)) = replica.rows().member_record(room, &key) else {
        return Err(if patch.is_from_backend() {
            Outcome::NoMember
        } else {
            Outcome::NotAllowed
        });
    };
    let before = &member.details.prefs;
    let after = PrefsPatch::from_body(patch.body()).ok_or(Outcome::WrongForm)?;
    let after = after.apply(before)?;
    let growth = after.data.size().saturating_sub(before.data.size());
    replica
        .budget()
        .check_fits((patch.author, ID_BYTES + DETAILS_BYTES + growth))?;
    Ok((after != *before).then(|| {
        let details = member
            .details
            .with(|details| (details.prefs, details.prefs_version) = (after, version));
        // The row keeps its version, which only a backend's membership update changes.
        let record = MembershipRecord { details, ..*member };
        Operation::put(room, key, Versioned::member(record, added))
    }))
}
