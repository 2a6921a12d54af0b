//! The conformance suite, which checks a database against the documentation of [`ArchiveStore`]
//! and [`Batch`](super::batch::Batch).
//!
//! This module runs it on SQLite. Another database runs each of [`CASES`] on an empty archive.

mod backups;
pub(super) mod fixtures;
mod lists;
mod messages;
mod partitions;
mod rooms;

use futures_util::future::BoxFuture;

use super::store::ArchiveStore;

/// A test's name, and its body.
pub(crate) type Case = (&'static str, fn(&dyn ArchiveStore) -> BoxFuture<'_, ()>);

macro_rules! cases {
    ($($module:ident: [$($name:ident,)*],)*) => {
        #[cfg_attr(not(feature = "postgres"), expect(dead_code))]
        pub(crate) const CASES: &[Case] = &[
            $($((stringify!($name), |store| Box::pin($module::$name(store))),)*)*
        ];

        mod sqlite {
            use crate::sqlite::tests::TempStore;

            $($(
                #[tokio::test]
                async fn $name() {
                    let temp = TempStore::new();
                    super::$module::$name(&temp.store).await;
                }
            )*)*
        }
    };
}

cases! {
    partitions: [
        a_write_advances_its_partitions,
        a_mismatch_fails_the_whole_batch,
        an_exact_batch_cannot_follow_a_later_one,
        a_rewrite_restores_a_sequence_only_once,
        a_deposed_owner_cannot_write_after_its_successor,
        a_fence_starts_a_generation_and_lists_the_conversations,
        every_read_checks_the_expected_sequences,
        accepting_a_loss_moves_only_the_flagged_partitions,
        a_claim_replaces_only_the_expected_owner,
        only_the_owner_can_use_the_archive,
    ],
    messages: [
        a_message_is_read_as_it_was_written,
        the_newest_revision_wins_and_a_delete_is_final,
        a_retry_moves_a_message_and_keeps_its_first_position,
        a_reused_id_names_a_new_message_whose_delete_reaches_the_old_one,
        removals_hide_messages_before_and_after_the_purge,
        a_retry_after_a_removal_does_not_restore_the_removed_text,
        removing_a_sender_removes_its_reactions,
        pages_run_from_a_key_in_both_directions,
        near_returns_the_lowest_offsets_without_content,
        numbers_are_those_of_the_first_and_the_newest_messages,
        the_purge_deletes_expired_messages,
    ],
    rooms: [
        a_row_keeps_its_highest_version_and_offset,
        a_room_is_a_conversation_while_it_has_a_tally,
        a_members_tombstone_ends_earlier_memberships_in_any_order,
        a_save_lasts_until_a_later_change,
        a_save_removes_the_members_that_its_image_lacks,
        a_load_returns_the_window_and_the_removals,
        a_load_is_limited_but_includes_the_last_numbered_message,
        a_load_returns_only_the_newest_member_tombstones,
        purging_a_message_makes_a_room_stale,
        purging_a_reaction_makes_a_room_stale,
        erasing_a_user_reaches_passive_rooms,
        stale_rooms_are_selected_by_partition,
        batches_give_the_same_data_in_any_order,
    ],
    backups: [
        streams_are_listed_whatever_the_archive_has_of_them,
        streams_fit_until_one_reaches_the_size,
        pages_of_many_streams_equal_single_pages,
        the_last_messages_through_an_offset_skip_removed_ones,
        tombstones_are_paged_by_member,
        a_recall_finds_the_named_messages_and_users,
        a_recall_finds_a_change_to_any_message,
        a_discard_leaves_only_tombstones,
    ],
    lists: [
        a_list_is_sorted_and_paged,
        a_list_excludes_active_and_erased_memberships,
        a_list_has_each_rooms_data_and_last_message,
        a_selection_by_name_covers_only_those_rooms,
        large_messages_end_a_list_early,
    ],
}
