//! Bugs that tests inject on purpose, to prove that the simulator's checkers detect them (mutation testing).
//!
//! Product code marks the place where a rule can be broken with `if is_injected(Bug::X)`, and the simulator calls
//! [`Bug::inject`] before a run. An injected bug affects only the thread that injected it, so tests can run in parallel.
//! Without debug assertions, [`is_injected`] is the constant `false`, so a release binary contains none of these bugs.

use std::cell::Cell;
use std::marker::PhantomData;

thread_local! {
    static INJECTED: Cell<Option<Bug>> = const { Cell::new(None) };
}

/// Returns whether `bug` is injected on the current thread. Always `false` without debug assertions.
#[inline]
pub fn is_injected(bug: Bug) -> bool {
    cfg!(debug_assertions) && INJECTED.get() == Some(bug)
}

/// Keeps a bug injected on the current thread. Dropping it, also during a panic, restores the previous state.
#[derive(Debug)]
#[must_use = "the bug is removed when the guard is dropped"]
pub struct BugGuard {
    previous: Option<Bug>,
    /// The guard must be dropped on the thread that created it.
    _not_send: PhantomData<*const ()>,
}

impl Drop for BugGuard {
    fn drop(&mut self) {
        INJECTED.set(self.previous);
    }
}

impl Bug {
    /// Injects this bug, in place of any other, into the code that runs on the current thread until the guard is dropped.
    ///
    /// # Panics
    /// In a build without debug assertions, where the bug would have no effect.
    pub fn inject(self) -> BugGuard {
        if !cfg!(debug_assertions) {
            panic!("cannot inject {self:?}: this build has no debug assertions");
        }

        BugGuard {
            previous: INJECTED.replace(Some(self)),
            _not_send: PhantomData,
        }
    }
}

/// A way to break one rule of the protocols. The rule numbers refer to the READMEs of the crates.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A new follower truncates its log to its high watermark instead of asking where the histories
    /// diverge (violates R4).
    TruncateToHw,
    /// `acks=all` is acknowledged at the append (violates R3).
    AckEarly,
    /// A duplicate is acknowledged before its original is committed (violates R11).
    DuplicateEarly,
    /// Pending produces succeed when the leader resigns (violates R3).
    SuccessAfterLoss,
    /// Requests and batches of any leader epoch are accepted (violates R1).
    AnyEpoch,
    /// A leader accepts subscriptions of any leader epoch (violates R4).
    AnySubscription,
    /// A restarted leader continues in the epoch that it led before the restart (violates R1).
    ResumeOldEpoch,
    /// The leader accepts an `Ack` that belongs to a different subscription than the follower's current one.
    UnboundAcks,
    /// A follower is proposed for the ISR based on its log end offset instead of its flushed offset (violates R5).
    JoinByLeo,
    /// A follower is proposed for the ISR because of what its broker acknowledged before a restart (violates R5,
    /// KIP-903).
    JoinByOldLife,
    /// A follower is proposed for the ISR although it still has records that the leader has deleted (violates R15).
    ForgetDeletions,
    /// A follower counts as caught up based on its log end offset instead of its flushed offset, so that a stalled disk
    /// never leaves the ISR (violates R5).
    StalledStays,
    /// A leader that its followers cannot reach stays leader (violates R6).
    StayCutOff,
    /// The high watermark waits only for the committed ISR, and not for proposed members as well (violates R2).
    HwOverCommitted,
    /// An unanswered ISR proposal is forgotten (violates R2).
    ForgetProposal,
    /// A node returns final errors based on an image (its copy of the metadata) that may be outdated (violates R18).
    JudgeByOldImage,
    /// Readers get records above the high watermark (violates I4).
    ReadUncommitted,
    /// A reader is not told of records that an unclean election has lost (violates R7).
    HideLosses,
    /// A reader continues although the log no longer contains the records that it has read (violates R7).
    MissDivergence,
    /// A change to `durability=fsync` is reported as complete before the other replicas have synced (violates R17).
    EstablishEarly,
    /// A flush from before a truncation raises the flushed offset (violates R13).
    StaleFlush,
    /// A follower whose disk was full never asks for records again (violates R19).
    FullForGood,
    /// A truncation leaves the state of producers unchanged (violates R4).
    KeepProducers,
    /// A truncation leaves one batch too many (violates R4).
    ShortCut,
    /// Compaction removes tombstones above the tombstone horizon, which some replica may still need (violates R20).
    DropTombstones,
    /// Compaction compares records that are not committed (violates R20).
    CompactUncommitted,
    /// Compaction removes the batches from which the producer state is rebuilt (violates R20).
    DropProducers,
    /// A compacted segment takes the place of the old one before it is on disk (violates R20).
    UnsyncedSegments,
    /// A compacted log is kept after a truncation, although it may now lack the latest value of a key (violates R20).
    KeepCompacted,
    /// A replica that is behind the tombstone horizon compacts all its closed segments, whatever the settings (violates R20).
    CompactPastHorizon,
    /// A replica compacts and deletes records according to settings that the controller has not confirmed (violates R21).
    UnconfirmedSettings,
    /// A command is applied although it was proposed for another term.
    AnyTerm,
    /// A replica may join the ISR although its broker has registered again since it caught up (violates R5, KIP-903).
    AnyBrokerEpoch,
    /// An older copy of a broker's directory is accepted (violates R9).
    AnyCopy,
    /// Fencing removes the last member of an ISR (violates R8).
    DropLastMember,
    /// `fsync_established` survives a change to `page-cache` (violates R17).
    KeepEstablished,
    /// A command for a group is applied even if its sender is no longer the coordinator.
    AnyCoordinatorEpoch,
    /// An offset commit is accepted even if the partition was assigned to its member at a newer epoch.
    AnyMemberEpoch,
    /// A late commit overwrites a newer one of the same member.
    AnyCommitOrder,
    /// An offset commit is accepted even if its member knows only an older generation of the classic group.
    AnyGeneration,
    /// Members of a classic group are told of a generation before it is stored. If the coordinator fails then, the next
    /// coordinator gives the same number to another generation.
    ReuseGeneration,
    /// The deletion of a group is applied even if the group has changed since, or was deleted and
    /// created again.
    AnyGroupVersion,
    /// A partition is assigned to its next owner before the previous one has released it (violates
    /// KIP-848).
    AssignBeforeRelease,
    /// A coordinator keeps answering however long it has lost contact with the controller.
    AnswerCutOff,
    /// A heartbeat with an older member epoch is accepted, and the partitions that it does not list are released.
    AcceptOldEpochRelease,
    /// A new coordinator does not give members a full session timeout to reach it.
    NoSessionAtTakeover,
    /// A member whose removal is proposed gets an answer as if it stayed.
    AnswerRemovedMember,
    /// A broker stays alive as long as it sends heartbeats, even if its partitions are stuck.
    IgnoreStalls,
    /// A second process with the id of a running node is admitted (violates M32).
    AdmitDuplicate,
    /// The controller fences a broker that it does not hear, although no other node reports it as silent (violates
    /// M28).
    OneWitness,
    /// A node that was itself stalled reports the other nodes as silent (violates M27).
    AccuseAfterStall,
    /// A broker's lease, the time during which it cannot be fenced as unreachable, starts when the reply to its pulse
    /// (a heartbeat between nodes) arrives, and not when the pulse was sent (violates M29).
    LeaseFromArrival,
    /// Resumed replies to a broker's pulses extend its lease before the controller has answered the broker (violates
    /// M29).
    LeaseWithoutController,
    /// The controller answers the heartbeats of a broker whose fencing is not decided yet (violates M16).
    AnswerWhileFencing,
    /// A new controller measures the silence of brokers only from its own election (violates M28).
    ForgetSilence,
    /// Any number of brokers can be fenced for silence within one session timeout (violates M30).
    FenceWithoutBound,
    /// A controlled shutdown does not wait for replicas that are catching up (violates OPS-27).
    StopAtOnce,
    /// A controlled shutdown is judged without those that are proposed but not applied yet (violates OPS-27).
    IgnoreProposedStops,
    /// A member that does not release its partitions in time is removed at once, not when its
    /// session ends.
    ExpireOverdueAtOnce,
    /// A member keeps its partitions after its session has ended (violates M24).
    OutliveSession,
    /// The heartbeats of a member leave out revoked partitions that it has not released (violates M22).
    HideRevoked,
    /// Committed readers read up to the high watermark (violates TX-6).
    LsoIsHw,
    /// A batch of a client that keeps its epoch joins the transaction that an unconfirmed image shows (violates TX-12).
    StampByOldImage,
    /// Requests on a connection that the client has abandoned are served (violates TX-13).
    AnyConnection,
    /// A producer's sequence is checked against batches from before its last initialization (violates TX-12).
    SequenceFromBeforeInit,
    /// The outcomes of transactions are forgotten once one leader, not all, has committed their markers (violates
    /// TX-11).
    ForgetEarly,
    /// A new leader writes no markers for the decided transactions in its log (violates TX-5).
    NoMarkerAtTakeover,
    /// A transaction whose outcome is forgotten is treated as committed (violates TX-9).
    GuessOutcome,
    /// A producer with an open transaction is forgotten like any other (violates TX-8).
    EvictOpenProducer,
    /// The offsets of an aborted transaction are committed (violates TX-2).
    StagedOffsetsCount,
    /// A transaction commits although its member has lost the partitions of its offsets (violates TX-2).
    OffsetsOfOldOwner,
    /// An end request of any producer epoch commits or aborts the open transaction (violates TX-1).
    EndAnyEpoch,
    /// In compaction, an aborted record replaces the older ones of its key (violates TX-10).
    AbortedRecordIsLast,
    /// Compaction leaves the transactional flag of committed batches (violates TX-10).
    KeepFlag,
    /// A client that numbers its transactions to deduplicate retries can commit the same number twice (violates TX-14).
    AnyNumber,
    /// The metadata log index does not jump in a recovery (violates OPS-33).
    KeepLogIndex,
    /// Leader epochs do not jump in a recovery (violates OPS-33).
    KeepLeaderEpochs,
    /// Partition epochs do not jump in a recovery (violates OPS-33).
    KeepPartitionEpochs,
    /// Group epochs do not jump in a recovery (violates OPS-33).
    KeepGroupEpochs,
    /// Coordinator epochs do not jump in a recovery (violates OPS-33).
    KeepCoordinatorEpochs,
    /// The IDs of idempotent producers do not jump in a recovery (violates OPS-33).
    KeepProducerIds,
    /// The numbers of transactional producers do not jump in a recovery (violates OPS-33).
    KeepProducerNumbers,
    /// A recovery makes the keys of transactions jump instead of replacing their producers (violates OPS-45).
    JumpTransactionKeys,
    /// After a recovery, a leader is elected from the stored ISR (violates OPS-34).
    ElectStoredIsr,
    /// An election by report compares only the lengths of the logs, and not their last epochs (violates OPS-34).
    ElectLongestLog,
    /// A move (a reassignment of a partition's replicas) ends before its added replicas are in sync (violates OPS-6).
    EndMoveEarly,
    /// A move ends although too few replicas of its target are in sync (violates OPS-6).
    EndMoveBelowMinimum,
    /// The replicas that a move adds raise the effective `min.insync.replicas` (violates OPS-7).
    MinimumCountsCopies,
    /// Changing the target replicas of a move drops an added replica that is in sync (violates OPS-5).
    DropInSyncReplica,
    /// A canceled move drops its added replicas at once (violates OPS-5).
    CancelAtOnce,
    /// The leader epoch is not increased when a replica is removed from the partition (violates OPS-6).
    KeepEpochAtRemoval,
    /// An unclean election picks a replica that a move is still copying, although a complete one exists (violates OPS-8).
    ElectAnyCopy,
    /// A follower drops its records without telling the quorum (violates OPS-8).
    StartOverSilently,
    /// A new replica keeps its slot among the limited concurrent copies although its partition has no leader (violates
    /// OPS-9).
    KeepTurn,
    /// A new replica continues to copy although tombstones may have been removed above the offset up to which its
    /// sources were compacted (violates OPS-10).
    HorizonPassesCopy,
    /// A new replica records the highest offset up to which any source was compacted, not the lowest (violates OPS-10).
    NoteHighestCleanEnd,
    /// A node deletes a log based on an image that is older than its registration (violates R14).
    DeleteByOldImage,
    /// The planner does not count the moves that are under way (violates OPS-16).
    ForgetMoves,
    /// A member is assumed to own only what it has reported, not what it may still take from the last response (violates G1).
    OwnedWithoutLastAnswer,
    /// A heartbeat that omits the member's partitions releases none (violates G1).
    NullReleasesNothing,
    /// Only the coordinator that a static member has told knows that the member has stopped (violates G5).
    AwayIsLocal,
    /// A conversion forgets the partitions that a cooperative member was not assigned but may still read (violates G9).
    ConversionForgetsOwned,
    /// A conversion records that the members received their partitions at the new epoch (violates G9).
    ConversionRenewsSince,
    /// A flush goes to the journal although its directory has entries that are not durable (violates J1).
    JournalNewName,
    /// A frame overwrites one that is still needed (violates J3).
    OverwriteNeeded,
    /// Files stop being live after one frame has said that their entries are not needed, instead of two (violates J4).
    RetireEarly,
    /// A live file is truncated, renamed or removed without a release (violates J5).
    NoRelease,
    /// A directory with live files is renamed or removed without a release (violates J5).
    NoDirectoryRelease,
    /// A file is released without being synced (violates J5).
    ReleaseUnsynced,
    /// No second frame follows a release (violates J5).
    ReleaseUnsealed,
    /// A file that has lost its name can still be flushed to the journal under that name (violates J5).
    StaleHandle,
    /// Replay takes a new key before it syncs the files that it has restored (violates J6).
    RekeyBeforeSync,
    /// The key stays the same when the journal starts over (violates J6).
    KeepJournalKey,
    /// A failed sync of a live file is ignored (violates J7).
    IgnoreLiveSyncError,
    /// A missing frame is not reported (violates J9).
    SilentGap,
    /// A majority of the unfenced brokers is enough to set the cluster time, and nodes keep it for good (violates R15).
    ClocksOfLiveBrokers,
    /// A leader takes `LogAppendTime` from its own wall clock (violates R1).
    StampByOwnClock,
    /// A conditional batch is appended wherever the log ends (violates R22).
    AnyEndOffset,
    /// A conditional batch is refused before the log end that the refusal names is committed (violates R22).
    RefuseUncommittedEnd,
    /// The retry of a conditional batch is refused although its original is in the log (violates R22).
    EndOffsetBeforeDuplicate,
    /// Idempotency keys are forgotten before their lifetime has ended (violates R25).
    ForgetRequestKeys,
    /// A batch is appended although the search for its key has not reached the log end (violates R26).
    TrustStaleKeyScan,
    /// An acknowledgment is answered before the image shows it (violates Q2).
    AnswerBeforeStored,
    /// Dead letters are committed even if the update that removes their records is refused (violates Q10).
    DeadLetterWithoutUpdate,
    /// A queue accepts the update of a replaced leader (violates Q2).
    AnyQueueLeaderEpoch,
    /// A queue accepts an update that is based on another version (violates Q2).
    AnyQueueVersion,
    /// After an unclean election, new records count as done because their offsets were (violates Q3).
    NoQueueTruncation,
    /// A queue delivers records before its start is stored (violates Q3).
    UnstoredQueueStart,
    /// An open record counts as deleted although no read has covered its offset (violates Q4).
    UnreadIsGone,
    /// The end of a worker's session can give up a record although the worker had others (violates Q6).
    BlameSharedDelivery,
    /// A worker can acknowledge another worker's record (violates Q5).
    AnyLockHolder,
    /// A new leader forgets when delayed records are due (violates Q6).
    ForgetBackoff,
    /// The next record of a key is delivered before the image shows the previous one as done (violates Q7).
    SuccessorBeforeStored,
    /// A key's record is delivered too early if it is read only after the previous one was finished (violates Q7).
    ForgetFinishedKey,
    /// The stored state does not say that a key has held-back records (violates Q7).
    NoSuccessorFlag,
    /// A new leader does not look for held-back records (violates Q8).
    NoRescan,
    /// A new leader finishes a record before it has found the next one of its key (violates Q8).
    FinishBeforeRescan,
    /// The distance between open records is limited instead of their number (violates Q11).
    LimitOffsetRange,
    /// A queue's start is looked up only when a worker first fetches from the partition (violates Q15).
    StartAtFirstFetch,
    /// A suspect counts as alone although its worker has records from other nodes (violates Q14).
    AloneOnOneNode,
    /// A worker that is closing its sessions gets a suspect, because it has become idle (violates Q14).
    SuspectForClosingWorker,
    /// A queue does not move back if the lost records are older than the leader's local log (violates Q3).
    QueueIgnoresRemoteLoss,
    /// A dead-letter transaction that fails ends all locks of its partition (violates Q10).
    FailureEndsLocks,
    /// A new leader epoch ends all locks, although the leader remains the same (violates Q5).
    NewEpochEndsLocks,
    /// A queue delivers records before the report of a loss, which then ends their locks (violates Q3).
    LoadBeforeLossReport,
    /// An object is planned with records above the high watermark (violates TS-7).
    PlanUncommitted,
    /// An object is planned with records of open transactions (violates TS-7).
    PlanOpenTransactions,
    /// A leader uploads the records that it has ready, instead of those that the plan names (violates TS-8).
    OwnUploadRange,
    /// An object lists only the aborted transactions whose markers it contains (violates TS-4).
    OnlyAbortsInRange,
    /// An object is noted as done although the store has not confirmed it (violates TS-9).
    DoneBeforeStored,
    /// An object that exists under a planned name is taken for the planned one (violates TS-8).
    AdoptForeignObject,
    /// An object is deleted because the proposal that notes it was not answered (violates TS-9).
    DeleteAfterLostProposal,
    /// A remote log accepts the change of a replaced leader (violates TS-6).
    AnyRemoteLeaderEpoch,
    /// Object names are used again after an unclean election (violates TS-20).
    KeepRun,
    /// Local retention deletes records whose upload is only planned (violates TS-10).
    RetainByPlan,
    /// A new replica skips records whose upload is only planned (violates TS-17).
    CopyFromPlan,
    /// A leader keeps a log that does not continue the remote log (violates TS-20).
    KeepLogBelowRemote,
    /// A lookup by time prefers a local record to a remote one (violates TS-13).
    LocalTimeLookup,
    /// A lookup by time returns deleted records of the remote log (violates TS-13).
    TimeLookupIgnoresStart,
    /// A read of the remote log omits the aborted transactions if the local log has no markers (violates TS-14).
    OnlyLocalMarkers,
    /// A block that cannot be loaded counts as the end of the remote log (violates TS-12).
    FailedLoadIsEnd,
    /// A new replica does not get the producers whose batches it skips (violates TS-18).
    CopyWithoutProducers,
    /// Objects are deleted by their numbers, without a listing (violates TS-23).
    DeleteWithoutListing,
    /// The beats of a closed stream are forgotten before the idle replicas learn of the close (violates R23).
    ForgetBeatsEarly,
    /// Every close of a stream extends the time for which idle replicas get no ticks (violates R23).
    ExtendTickDelay,
    /// A lookup by time detects only the truncations that begin after it (violates R10).
    LookupDuringTruncation,
    /// A node reports transactions as settled as soon as one of its replica loops has settled them (violates TX-11).
    SettleByHighestLoop,
    /// The close of one stream ends the subscriptions on all streams to its leader (violates R24).
    CloseAllStreams,
    /// A link copies the batches of aborted transactions (violates LK-5).
    CopyAbortedBatch,
    /// A copied batch keeps the ID of its producer at the source (violates LK-5).
    KeepSourceProducer,
    /// A leader epoch of a mirror begins with a gap (violates LK-6).
    EpochBeginsWithGap,
    /// A leader appends copies although its image shows the promotion (violates LK-6).
    CopyAfterPromotion,
    /// A leader reports the end of a handover as soon as the high watermark has reached it (violates LK-14).
    HandoverAtHighWatermark,
    /// A round reads the source's high watermarks before its committed offsets (violates LK-11).
    EndsBeforeOffsets,
    /// A round does not update the topics after it has read the committed offsets (violates LK-11).
    TopicsBeforeOffsets,
    /// A mirror with records deletes them when it skips to the source's log start (violates LK-8).
    DeleteOnSkip,
    /// A leader copies without checking whether the source's log has diverged (violates LK-9).
    SkipDivergenceCheck,
    /// A link overwrites the offsets of a group that clients of this cluster have used (violates LK-13).
    OverwriteMovedGroup,
    /// A schema is stored although its subject has changed since the compatibility check (violates SR-2).
    AnySchemaRevision,
    /// A new schema gets the ID after the highest stored one, which a deleted schema may have had (violates SR-3).
    ReuseSchemaId,
    /// A recovery does not skip schema IDs (violates SR-3).
    KeepSchemaIds,
    /// A node says that a schema does not exist without confirming that its image is current (violates SR-13).
    UnconfirmedUnknownSchema,
}

#[cfg(all(test, debug_assertions))]
mod tests {
    use super::*;

    #[test]
    fn a_bug_is_injected_only_on_its_thread_and_until_its_guard_is_dropped() {
        let guard = Bug::AckEarly.inject();
        assert!(is_injected(Bug::AckEarly));
        assert!(!is_injected(Bug::AnyEpoch));

        let other_thread = std::thread::spawn(|| is_injected(Bug::AckEarly));
        assert!(!other_thread.join().unwrap());

        drop(guard);
        assert!(!is_injected(Bug::AckEarly));
    }
}
