//! Shows that the simulator's checkers work: each injected bug is found within a bounded number of seeds.
//!
//! The bugs that take thousands of seeds are ignored by default. `-- --ignored` runs them.
//!
//! A test first tries the seed in `mutant-seeds.txt`, and searches only if that no longer finds the bug. The file therefore
//! affects how long the tests take, but not whether they pass. With `RECORD_SEEDS=1`, each search updates it.

#[cfg(not(debug_assertions))]
compile_error!("injected bugs exist only with debug assertions: run sim_mutants without --release");

use std::collections::BTreeMap;
use std::fs;

use parking_lot::Mutex;
use quorate_sim::{
    TraceMode, first_failure, journal_seeds, link_seeds, link_seeds_with_forced_promotions,
    queue_seeds, queue_seeds_with_crashes, queue_seeds_with_remote_logs, run, schema_seeds,
    seeds_with_compaction, seeds_with_compaction_and_losses, seeds_with_compaction_and_moves,
    seeds_with_conditional_appends, seeds_with_duplicates, seeds_with_fixed_policies,
    seeds_with_flapping_streams, seeds_with_groups, seeds_with_idle_partitions,
    seeds_with_kafka_consumers, seeds_with_late_removals, seeds_with_moves, seeds_with_pulses,
    seeds_with_recoveries, seeds_with_recoveries_of_groups, seeds_with_recoveries_of_transactions,
    seeds_with_remote_logs, seeds_with_remote_transactions, seeds_with_setting_changes,
    seeds_with_shutdowns, seeds_with_slow_classic_groups, seeds_with_transactions,
    with_wrong_clock,
};
use quorate_types::Bug;

/// The number of seeds within which an injected bug must be found. Most are found within 1,000, but any change to the
/// code under test changes what each seed does, so rare bugs need a wide margin.
const MAX_SEEDS: usize = 10_000;
/// The limit for bugs in the recovery of the quorum.
const MAX_RECOVERY_SEEDS: usize = 1_000;
/// The limit for bugs in conditional appends.
const MAX_CONDITIONAL_SEEDS: usize = 100;
/// The limit for bugs in remote logs.
const MAX_REMOTE_SEEDS: usize = 1_000;
/// The limit for bugs in the schema registry.
const MAX_SCHEMA_SEEDS: usize = 100;

/// Each line has the name of a test and a seed that has found its bug.
const SEED_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/mutant-seeds.txt");
static SEED_FILE_LOCK: Mutex<()> = Mutex::new(());

fn read_seeds() -> BTreeMap<String, u64> {
    let text = fs::read_to_string(SEED_FILE).expect("the file is in the repository");
    let parse = |line: &str| {
        let (test, seed) = line.split_once(' ')?;
        Some((test.to_owned(), seed.parse().ok()?))
    };
    text.lines().filter_map(parse).collect()
}

fn recorded_seed(test: &str) -> Option<u64> {
    let _guard = SEED_FILE_LOCK.lock();
    read_seeds().get(test).copied()
}

fn record_seed(test: &str, seed: u64) {
    let _guard = SEED_FILE_LOCK.lock();
    let mut seeds = read_seeds();
    seeds.insert(test.to_owned(), seed);

    let lines = seeds.iter().map(|(test, seed)| format!("{test} {seed}\n"));
    fs::write(SEED_FILE, String::from_iter(lines)).expect("the file is writable");
}

/// Asserts that one of the first [`MAX_SEEDS`] of these ascending seeds finds the bug.
fn assert_is_found(test: &str, bug: Bug, seeds: impl Iterator<Item = u64> + Send) {
    let mut seeds = seeds.take(MAX_SEEDS).peekable();
    let mut first_seeds = Vec::new();

    if let Some(recorded_seed) = recorded_seed(test) {
        while let Some(seed) = seeds.next_if(|seed| *seed <= recorded_seed) {
            first_seeds.push(seed);
        }
        // A seed counts only if the search would reach it.
        if first_seeds.last() == Some(&recorded_seed) {
            let run = run(Some(bug), recorded_seed, TraceMode::HashOnly);
            if let Some((_, violation)) = run.violation {
                println!("{bug:?}: seed {recorded_seed}: {violation}");
                return;
            }
        }
    }

    let failure = match first_failure(Some(bug), first_seeds.into_iter().chain(seeds)) {
        Ok(totals) => panic!("{bug:?} is not found: {totals}"),
        Err(failure) => failure,
    };
    println!("{bug:?}: seed {}: {}", failure.seed, failure.violation);
    if std::env::var_os("RECORD_SEEDS").is_some() {
        record_seed(test, failure.seed);
    }
}

/// Tests that each inject one bug, grouped by the seeds that can find it.
macro_rules! mutants {
    ($($seeds:expr => { $($(#[$attribute:meta])* $test:ident: $bug:ident,)* })*) => {
        $($(
            #[test]
            $(#[$attribute])*
            fn $test() {
                assert_is_found(stringify!($test), Bug::$bug, $seeds);
            }
        )*)*

        /// Compiles only if each bug has a test.
        const fn _has_test(bug: Bug) {
            match bug {
                $($(Bug::$bug => {})*)*
            }
        }
    };
}

#[test]
fn a_wrong_clock_that_expires_remote_objects() {
    assert_is_found(
        "a_wrong_clock_that_expires_remote_objects",
        Bug::ClocksOfLiveBrokers,
        with_wrong_clock(seeds_with_remote_logs()),
    );
}

#[test]
fn a_wrong_clock_that_makes_delayed_records_due() {
    // Producers often notice the wrong time first.
    let is_delivered_early = |seed| {
        let run = run(Some(Bug::ClocksOfLiveBrokers), seed, TraceMode::HashOnly);
        run.violation
            .is_some_and(|(_, reason)| reason.starts_with("I44"))
    };
    assert!(
        with_wrong_clock(queue_seeds())
            .take(MAX_SEEDS)
            .any(is_delivered_early)
    );
}

mutants! {
    seeds_with_fixed_policies() => {
        a_follower_that_truncates_to_its_high_watermark: TruncateToHw,
        an_acknowledgment_before_the_commit: AckEarly,
        a_duplicate_that_is_acknowledged_before_its_original_is_committed: DuplicateEarly,
        an_acknowledgment_on_losing_leadership: SuccessAfterLoss,
        requests_and_batches_of_any_epoch: AnyEpoch,
        subscriptions_of_any_epoch: AnySubscription,
        a_leader_that_resumes_its_old_epoch: ResumeOldEpoch,
        acks_of_another_subscription: UnboundAcks,
        a_follower_that_joins_the_isr_by_its_log_end: JoinByLeo,
        a_follower_that_joins_the_isr_by_acks_of_its_previous_process: JoinByOldLife,
        a_follower_that_joins_with_deleted_records: ForgetDeletions,
        a_stalled_disk_that_stays_in_sync: StalledStays,
        a_leader_without_followers_that_does_not_resign: StayCutOff,
        a_high_watermark_over_the_committed_isr: HwOverCommitted,
        an_isr_proposal_that_is_forgotten: ForgetProposal,
        a_former_leader_that_gives_final_answers: JudgeByOldImage,
        a_reader_of_uncommitted_records: ReadUncommitted,
        a_reader_that_is_not_told_of_a_loss: HideLosses,
        a_reader_whose_records_are_no_longer_in_the_log: MissDivergence,
        durability_that_is_called_established_early: EstablishEarly,
        a_flush_that_counts_after_a_truncation: StaleFlush,
        a_follower_that_stays_full_when_space_is_freed: FullForGood,
        producers_that_outlive_a_truncation: KeepProducers,
        a_truncation_one_batch_short: ShortCut,
        a_stale_controllers_command: AnyTerm,
        a_member_of_an_old_registration: AnyBrokerEpoch,
        a_restored_backup_that_is_not_detected: AnyCopy,
        an_isr_that_fencing_empties: DropLastMember,
        durability_that_stays_established_without_syncs: KeepEstablished,
        a_controller_that_counts_the_heartbeats_of_a_blocked_broker: IgnoreStalls,
    }
    seeds_with_conditional_appends().take(MAX_CONDITIONAL_SEEDS) => {
        a_conditional_batch_that_is_appended_at_any_offset: AnyEndOffset,
        a_refusal_that_names_an_uncommitted_end: RefuseUncommittedEnd,
        a_condition_that_is_checked_before_duplicates: EndOffsetBeforeDuplicate,
        an_idempotency_key_that_is_forgotten_early: ForgetRequestKeys,
        a_search_for_a_key_that_has_not_reached_the_log_end: TrustStaleKeyScan,
    }
    seeds_with_remote_logs().take(MAX_REMOTE_SEEDS) => {
        a_remote_plan_above_the_high_watermark: PlanUncommitted,
        a_remote_object_whose_writer_chooses_its_range: OwnUploadRange,
        a_remote_object_that_is_done_before_it_is_stored: DoneBeforeStored,
        a_remote_object_of_another_cluster_that_is_adopted: AdoptForeignObject,
        a_remote_object_that_is_deleted_after_a_lost_proposal: DeleteAfterLostProposal,
        a_remote_change_of_a_replaced_leader: AnyRemoteLeaderEpoch,
        a_remote_name_that_is_reused_after_an_unclean_election: KeepRun,
        a_remote_plan_that_local_retention_relies_on: RetainByPlan,
        a_remote_plan_that_a_copy_relies_on: CopyFromPlan,
        a_remote_log_that_a_leader_does_not_continue: KeepLogBelowRemote,
        a_remote_record_that_a_lookup_passes_over: LocalTimeLookup,
        a_remote_lookup_of_a_deleted_record: TimeLookupIgnoresStart,
        a_remote_load_whose_failure_counts_as_the_end: FailedLoadIsEnd,
        a_remote_producer_that_a_copy_does_not_get: CopyWithoutProducers,
        a_remote_deletion_without_a_listing: DeleteWithoutListing,
        a_lookup_that_begins_during_a_truncation: LookupDuringTruncation,
    }
    seeds_with_remote_transactions().take(MAX_REMOTE_SEEDS) => {
        a_remote_plan_with_open_transactions: PlanOpenTransactions,
        a_remote_object_without_the_aborts_after_it: OnlyAbortsInRange,
        a_remote_read_that_relies_on_local_markers: OnlyLocalMarkers,
    }
    link_seeds() => {
        a_link_that_copies_an_aborted_batch: CopyAbortedBatch,
        a_link_that_keeps_the_producer_of_a_batch: KeepSourceProducer,
        a_link_whose_leader_epoch_begins_with_a_gap: EpochBeginsWithGap,
        a_link_that_reads_the_ends_before_the_offsets: EndsBeforeOffsets,
        a_link_that_reads_the_topics_before_the_offsets: TopicsBeforeOffsets,
        a_link_that_deletes_records_when_it_skips: DeleteOnSkip,
        a_link_that_misses_a_divergence: SkipDivergenceCheck,
        a_link_that_overwrites_a_moved_group: OverwriteMovedGroup,
    }
    link_seeds_with_forced_promotions() => {
        a_link_that_appends_after_the_promotion: CopyAfterPromotion,
        a_link_whose_handover_waits_only_for_the_high_watermark: HandoverAtHighWatermark,
    }
    schema_seeds().take(MAX_SCHEMA_SEEDS) => {
        a_schema_whose_subject_has_changed_since_its_check: AnySchemaRevision,
        a_schema_that_gets_the_id_of_a_deleted_one: ReuseSchemaId,
        a_schema_that_gets_an_id_from_before_a_recovery: KeepSchemaIds,
        a_schema_that_a_stale_image_calls_unknown: UnconfirmedUnknownSchema,
    }
    journal_seeds() => {
        a_journal_entry_for_a_name_that_is_not_durable: JournalNewName,
        a_journal_that_overwrites_needed_frames: OverwriteNeeded,
        a_journal_checkpoint_that_counts_after_one_frame: RetireEarly,
        a_journal_without_releases: NoRelease,
        a_journal_without_releases_of_directories: NoDirectoryRelease,
        a_journal_release_without_a_sync: ReleaseUnsynced,
        a_journal_release_without_a_second_frame: ReleaseUnsealed,
        a_journal_entry_for_a_file_that_was_replaced: StaleHandle,
        a_journal_that_is_discarded_before_its_replay_is_durable: RekeyBeforeSync,
        a_journal_that_keeps_its_key: KeepJournalKey,
        a_journal_checkpoint_that_ignores_a_failed_sync: IgnoreLiveSyncError,
        a_journal_with_a_gap_that_is_not_reported: SilentGap,
    }
    queue_seeds() => {
        an_acknowledgment_that_is_answered_before_it_is_stored: AnswerBeforeStored,
        a_dead_letter_that_is_committed_without_its_update: DeadLetterWithoutUpdate,
        a_queue_update_of_a_replaced_leader: AnyQueueLeaderEpoch,
        a_queue_update_of_an_old_version: AnyQueueVersion,
        a_queue_that_ignores_lost_records: NoQueueTruncation,
        a_queue_that_delivers_before_its_start_is_stored: UnstoredQueueStart,
        an_unread_record_that_counts_as_deleted: UnreadIsGone,
        a_record_that_is_given_up_for_another_ones_failure: BlameSharedDelivery,
        an_acknowledgment_of_another_workers_record: AnyLockHolder,
        a_backoff_that_a_new_leader_forgets: ForgetBackoff,
        a_successor_that_is_delivered_early: SuccessorBeforeStored,
        a_finished_key_that_is_forgotten: ForgetFinishedKey,
        held_back_records_that_are_not_stored: NoSuccessorFlag,
        held_back_records_that_a_new_leader_does_not_find: NoRescan,
        a_record_that_is_finished_before_its_successor_is_found: FinishBeforeRescan,
        a_queue_that_stops_behind_a_stuck_record: LimitOffsetRange,
        a_queue_that_starts_at_its_first_fetch: StartAtFirstFetch,
        a_suspect_that_is_alone_only_on_its_own_node: AloneOnOneNode,
        a_failed_dead_letter_that_ends_all_locks: FailureEndsLocks,
        a_new_epoch_of_the_same_leader_that_ends_all_locks: NewEpochEndsLocks,
    }
    queue_seeds_with_crashes() => {
        a_suspect_for_a_worker_that_is_closing: SuspectForClosingWorker,
    }
    queue_seeds_with_remote_logs() => {
        a_queue_that_ignores_lost_records_of_a_remote_log: QueueIgnoresRemoteLoss,
        a_queue_that_delivers_before_a_loss_is_reported: LoadBeforeLossReport,
    }
    seeds_with_idle_partitions().take(1_000) => {
        beats_that_are_forgotten_before_idle_replicas_learn_of_a_close: ForgetBeatsEarly,
        a_broken_stream_that_ends_the_subscriptions_of_other_streams: CloseAllStreams,
    }
    seeds_with_flapping_streams() => {
        a_flapping_stream_that_keeps_idle_replicas_from_their_ticks: ExtendTickDelay,
    }
    seeds_with_duplicates() => {
        a_second_process_of_a_running_node_that_is_admitted: AdmitDuplicate,
    }
    seeds_with_pulses() => {
        a_controller_that_is_its_own_witness: OneWitness,
        an_observer_that_accuses_after_its_own_stall: AccuseAfterStall,
        a_lease_that_counts_from_the_arrival_of_an_echo: LeaseFromArrival,
        a_lease_that_is_renewed_without_the_controller: LeaseWithoutController,
        an_answer_to_a_broker_whose_fencing_is_undecided: AnswerWhileFencing,
        a_new_controller_that_forgets_what_it_has_heard: ForgetSilence,
        missed_pulses_that_fence_half_of_the_brokers: FenceWithoutBound,
    }
    seeds_with_shutdowns().take(1_000) => {
        a_shutdown_that_does_not_wait: StopAtOnce,
        two_shutdowns_that_are_decided_on_one_image: IgnoreProposedStops,
    }
    seeds_with_compaction() => {
        tombstones_that_go_before_the_horizon: DropTombstones,
        a_compaction_above_the_high_watermark: CompactUncommitted,
        producers_that_a_compaction_forgets: DropProducers,
        a_compacted_segment_that_is_not_on_disk: UnsyncedSegments,
    }
    seeds_with_compaction_and_losses() => {
        a_compacted_log_that_is_kept_after_a_truncation: KeepCompacted,
    }
    seeds_with_setting_changes() => {
        a_compaction_that_catches_up_past_the_horizon: CompactPastHorizon,
        records_that_are_removed_by_unconfirmed_settings: UnconfirmedSettings,
    }
    with_wrong_clock(seeds_with_setting_changes()) => {
        a_wrong_clock_that_becomes_the_cluster_time: ClocksOfLiveBrokers,
        a_wrong_clock_that_stamps_records: StampByOwnClock,
    }
    seeds_with_moves() => {
        a_move_that_ends_before_its_copies_are_in_sync: EndMoveEarly,
        a_move_that_ends_with_too_few_replicas: EndMoveBelowMinimum,
        a_move_whose_copies_count_for_the_minimum: MinimumCountsCopies,
        a_move_whose_new_target_drops_an_in_sync_replica: DropInSyncReplica,
        a_move_that_is_cancelled_at_once: CancelAtOnce,
        a_move_that_keeps_the_leader_epoch: KeepEpochAtRemoval,
        a_move_whose_copy_is_elected: ElectAnyCopy,
        a_move_whose_copy_keeps_its_turn_without_a_leader: KeepTurn,
        a_move_that_an_old_image_undoes: DeleteByOldImage,
        a_move_that_the_planner_forgets: ForgetMoves,
    }
    seeds_with_compaction_and_moves() => {
        #[ignore = "nightly: only one seed in about 2,000 finds it"]
        a_move_whose_copy_the_horizon_passes: HorizonPassesCopy,
        a_move_whose_copy_notes_the_highest_clean_end: NoteHighestCleanEnd,
        a_move_after_which_a_log_starts_over_silently: StartOverSilently,
    }
    seeds_with_recoveries().take(MAX_RECOVERY_SEEDS) => {
        a_recovery_that_keeps_the_log_index: KeepLogIndex,
        a_recovery_that_keeps_leader_epochs: KeepLeaderEpochs,
        a_recovery_that_keeps_partition_epochs: KeepPartitionEpochs,
        a_recovery_that_keeps_coordinator_epochs: KeepCoordinatorEpochs,
        a_recovery_that_keeps_producer_ids: KeepProducerIds,
        a_recovery_that_elects_from_the_stored_isr: ElectStoredIsr,
        a_recovery_that_elects_the_longest_log: ElectLongestLog,
    }
    seeds_with_recoveries_of_groups().take(MAX_RECOVERY_SEEDS) => {
        a_recovery_that_keeps_group_epochs: KeepGroupEpochs,
    }
    seeds_with_recoveries_of_transactions().take(MAX_RECOVERY_SEEDS) => {
        a_recovery_that_keeps_the_numbers_of_producers: KeepProducerNumbers,
        a_recovery_that_makes_transaction_keys_jump: JumpTransactionKeys,
    }
    seeds_with_transactions() => {
        a_committed_reader_of_open_transactions: LsoIsHw,
        a_batch_that_joins_the_transaction_of_an_old_image: StampByOldImage,
        a_late_request_on_a_connection_that_was_given_up: AnyConnection,
        a_sequence_that_counts_from_before_an_init: SequenceFromBeforeInit,
        outcomes_that_are_forgotten_before_all_leaders_have_settled: ForgetEarly,
        outcomes_that_are_forgotten_before_all_loops_have_settled: SettleByHighestLoop,
        a_new_leader_that_writes_no_markers: NoMarkerAtTakeover,
        a_forgotten_outcome_that_is_guessed: GuessOutcome,
        a_producer_that_is_forgotten_with_its_open_transaction: EvictOpenProducer,
        offsets_of_an_aborted_transaction_that_count: StagedOffsetsCount,
        a_transaction_of_a_partitions_former_owner: OffsetsOfOldOwner,
        an_end_of_an_earlier_transaction_that_decides_the_open_one: EndAnyEpoch,
        an_aborted_record_that_replaces_a_committed_one: AbortedRecordIsLast,
        a_compacted_batch_that_still_needs_its_marker: KeepFlag,
        a_writers_transaction_number_that_commits_twice: AnyNumber,
    }
    seeds_with_groups() => {
        a_former_coordinators_proposal_that_is_accepted: AnyCoordinatorEpoch,
        a_commit_from_before_the_member_owned_the_partition: AnyMemberEpoch,
        an_older_offset_commit_that_is_applied_late: AnyCommitOrder,
        a_generation_of_a_classic_group_whose_number_is_used_twice: ReuseGeneration,
        a_deletion_of_a_group_that_has_changed_since: AnyGroupVersion,
        a_partition_that_is_reassigned_before_it_is_released: AssignBeforeRelease,
        a_coordinator_that_answers_while_it_is_cut_off: AnswerCutOff,
        an_outdated_heartbeat_that_releases_partitions: AcceptOldEpochRelease,
        a_new_coordinator_that_gives_members_no_session: NoSessionAtTakeover,
        a_member_that_is_removed_within_its_session: ExpireOverdueAtOnce,
        a_member_that_reads_after_its_session: OutliveSession,
        a_revoked_partition_that_heartbeats_leave_out: HideRevoked,
    }
    seeds_with_slow_classic_groups() => {
        a_commit_of_an_old_generation_of_a_classic_group: AnyGeneration,
    }
    seeds_with_late_removals() => {
        an_answer_to_a_member_whose_removal_is_proposed: AnswerRemovedMember,
    }
    seeds_with_kafka_consumers() => {
        #[ignore = "nightly: only one seed in several thousand finds it"]
        a_report_that_forgets_the_last_response: OwnedWithoutLastAnswer,
        a_heartbeat_without_a_report_that_releases_nothing: NullReleasesNothing,
        a_stopped_static_member_that_a_new_coordinator_waits_for: AwayIsLocal,
        a_conversion_that_forgets_what_a_member_still_reads: ConversionForgetsOwned,
        a_conversion_that_invalidates_commits: ConversionRenewsSince,
    }
}
