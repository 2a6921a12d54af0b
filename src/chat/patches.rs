//! Applies patches to room data and member settings.
//!
//! A patch is a change without a target. The owner applies it, writes the whole result to the keyed
//! entry, and then records the patch's ID. The result reaches sessions along with membership
//! changes.

use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;

use super::data::{Data, PrefsPatch, ROOM_DATA_BYTES_MAX};
use super::keyed::{Key, Value, Versioned};
use super::limits::{DETAILS_BYTES, ID_BYTES, KEYED_BYTES};
use super::log::PartitionLog;
use super::member::MembershipRecord;
use super::message::Message;
use super::meta::ChangeKind;
use super::operation::Operation;
use super::version::Version;

impl Versioned {
    /// Returns the data in the state of [`Key::Data`].
    pub fn data(state: Option<&Self>) -> Data {
        match state.map(|state| &state.value) {
            Some(Value::Data(data)) => data.clone(),
            _ => Data::default(),
        }
    }
}

impl PartitionLog {
    /// Returns the operation for a change that [is a patch](Message::is_patch), or `None` if that
    /// changes nothing.
    ///
    /// The sender of a patch of a room's data is not checked, because no request of a client makes
    /// one.
    ///
    /// # Errors
    /// [`Outcome::NoMember`], or [`Outcome::NotAllowed`] for the settings of a client that is no
    /// member; [`Outcome::DataTooLarge`]; and the errors of a full node or a full quota.
    pub fn patch_operation(
        &self,
        room: &StreamKey,
        patch: &Message,
        version: Version,
    ) -> Result<Option<Operation>, Outcome> {
        if patch.kind() == Some(ChangeKind::Prefs) {
            return self.prefs_operation(room, patch, version);
        }
        if self.count_live(room) == 0 {
            return Err(Outcome::NoMember);
        }
        let before = Versioned::data(self.keyed(room, &Key::Data));
        let patch = Data::parse(patch.body()).ok_or(Outcome::WrongForm)?;
        let after = before.patched(&patch, ROOM_DATA_BYTES_MAX)?;
        self.check_fits(KEYED_BYTES + after.size().saturating_sub(before.size()))?;
        Ok((after != before).then(|| {
            let value = Value::Data(after);
            Self::put_operation(room, Key::Data, Versioned { version, value })
        }))
    }

    fn prefs_operation(
        &self,
        room: &StreamKey,
        patch: &Message,
        version: Version,
    ) -> Result<Option<Operation>, Outcome> {
        let key = Key::Member(patch.sender());
        let Some((member, added)) = self.member_record(room, &key) else {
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
        self.budget
            .check_fits((patch.author, ID_BYTES + DETAILS_BYTES + growth))?;
        Ok((after != *before).then(|| {
            let details = member
                .details
                .with(|details| (details.prefs, details.prefs_version) = (after, version));
            // Only a backend's call for the membership itself gives that a new version.
            let record = MembershipRecord { details, ..*member };
            Self::put_operation(room, key, record.at(added))
        }))
    }
}
