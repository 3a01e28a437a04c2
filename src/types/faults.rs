//! Planted faults, which prove that the simulator's checkers can fail. Who plants them is a type, so that no flag or
//! feature can bring one into the shipped binary.

/// A rule that is broken on purpose. The rules and invariants are those of the replication README.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// A new follower truncates its log to its high watermark instead of asking where the histories
    /// diverge (against R4).
    TruncateToHw,
    /// `acks=all` is acknowledged at the append (against R3).
    AckEarly,
    /// A duplicate is acknowledged before its original is committed (against R11).
    DuplicateEarly,
    /// Pending produces succeed when the leader resigns (against R3).
    SuccessAfterLoss,
    /// Requests and batches of any leader epoch are accepted (against R1).
    AnyEpoch,
    /// A leader accepts subscriptions of any leader epoch (against R4).
    AnySubscription,
    /// A restarted leader continues in the epoch that it led before the restart (against R1).
    ResumeOldEpoch,
    /// An `Ack` counts even if it names another subscription (against "subscriptions fence
    /// everything").
    UnboundAcks,
    /// A follower is proposed for the ISR by its log end offset, flushed or not (against R5).
    JoinByLeo,
    /// A follower is proposed for the ISR by what its broker acknowledged before a restart (against
    /// R5, KIP-903).
    JoinByOldLife,
    /// A follower is proposed for the ISR although it still has records that the leader has deleted (against R15).
    ForgetDeletions,
    /// A follower counts as caught up by its log end offset, flushed or not, so that a stalled disk
    /// never leaves the ISR (against R5).
    StalledStays,
    /// A leader that its followers cannot reach stays leader (against R6).
    StayCutOff,
    /// The high watermark counts the committed ISR instead of the maximal one (against R2).
    HwOverCommitted,
    /// An unanswered ISR proposal is forgotten (against R2).
    ForgetProposal,
    /// A node gives final errors based on an image that may be old (against R18).
    JudgeByOldImage,
    /// Readers get records above the high watermark (against I4).
    ReadUncommitted,
    /// A reader is not told of records that an unclean election has lost (against R7).
    HideLosses,
    /// A reader goes on in a log that does not have what it has read (against R7).
    MissDivergence,
    /// Durability counts as established before the other replicas have synced (against R17).
    EstablishEarly,
    /// A flush from before a truncation raises the flushed offset (against R13).
    StaleFlush,
    /// A follower whose disk was full never asks for records again (against R19).
    FullForGood,
    /// A truncation leaves the state of producers unchanged (against R4).
    KeepProducers,
    /// A truncation leaves one batch too many (against R4).
    ShortCut,
    /// Compaction removes tombstones above the horizon (against R20).
    DropTombstones,
    /// Compaction compares records that are not committed (against R20).
    CompactUncommitted,
    /// Compaction removes the batches from which producers are derived (against R20).
    DropProducers,
    /// A compacted segment takes the place of the old one before it is on disk (against R20).
    UnsyncedSegments,
    /// A compacted log that has lost its end stays as it is (against R20).
    KeepCompacted,
    /// A replica that is behind the tombstone horizon compacts all its closed segments, whatever the settings (against R20).
    CompactPastHorizon,
    /// A replica compacts and deletes records by settings that the controller has not confirmed (against R21).
    UnconfirmedSettings,
    /// A command is applied in another term than it names.
    AnyTerm,
    /// An ISR member counts for any registration of its broker (against R5, KIP-903).
    AnyBrokerEpoch,
    /// An older copy of a broker's directory is accepted (against R9).
    AnyCopy,
    /// Fencing removes the last member of an ISR (against R8).
    DropLastMember,
    /// `fsync_established` survives a change to `page-cache` (against R17).
    KeepEstablished,
    /// A command for a group is applied even if its sender is no longer the coordinator.
    AnyCoordinatorEpoch,
    /// A commit counts even if the partition was assigned to its member at a newer epoch.
    AnyMemberEpoch,
    /// A late commit overwrites a newer one of the same member.
    AnyCommitOrder,
    /// A commit counts even if its member knows only an older generation of the classic group.
    AnyGeneration,
    /// Members of a classic group hear of a generation before it is stored. If the coordinator fails then, the next
    /// one gives the same number to another generation.
    ReuseGeneration,
    /// The deletion of a group is applied even if the group has changed since, or is another one of
    /// that name.
    AnyGroupVersion,
    /// A partition is assigned to its next owner before the previous one has released it (against
    /// KIP-848).
    AssignBeforeRelease,
    /// A coordinator keeps answering however long it has lost contact with the controller.
    AnswerCutOff,
    /// A heartbeat of an older member epoch counts: partitions that it does not list are released.
    AcceptOldEpochRelease,
    /// A new coordinator does not give members the time of a session to reach it.
    NoSessionAtTakeover,
    /// A member whose removal is proposed gets an answer as if it stayed.
    AnswerRemovedMember,
    /// A broker stays alive as long as it sends heartbeats, even if its partitions are stuck.
    IgnoreStalls,
    /// A second process with the id of a running node is admitted (against M32).
    AdmitDuplicate,
    /// The controller fences a broker that it does not hear, without other witnesses (against M28).
    OneWitness,
    /// A node that stood still takes the others for silent (against M27).
    AccuseAfterStall,
    /// A lease counts from the arrival of an echo, not from the sending of its pulse (against M29).
    LeaseFromArrival,
    /// The echoes of an observer count as soon as they come again, before the controller has answered (against M29).
    LeaseWithoutController,
    /// The controller answers the heartbeats of a broker whose fencing is not decided yet (against M16).
    AnswerWhileFencing,
    /// A new controller counts the silence of brokers anew (against M28).
    ForgetSilence,
    /// Silence fences any number of brokers in one session (against M30).
    FenceWithoutBound,
    /// A member that does not release its partitions in time is removed at once, not when its
    /// session ends.
    ExpireOverdueAtOnce,
    /// A member keeps its partitions after its session has ended (against M24).
    OutliveSession,
    /// The heartbeats of a member leave out revoked partitions that it has not released (against M22).
    HideRevoked,
    /// Committed readers read up to the high watermark (against TX-6).
    LsoIsHw,
    /// A batch of a client that keeps its epoch joins the transaction that an unconfirmed image shows (against TX-12).
    StampByOldImage,
    /// Requests on a connection that the client has given up are served (against TX-13).
    AnyConnection,
    /// The batches from before a producer's last init count for its sequence (against TX-12).
    SequenceFromBeforeInit,
    /// Outcomes are forgotten as soon as one leader has settled them (against TX-11).
    ForgetEarly,
    /// A new leader writes no markers for the decided transactions in its log (against TX-5).
    NoMarkerAtTakeover,
    /// A transaction whose outcome is forgotten counts as committed (against TX-9).
    GuessOutcome,
    /// A producer with an open transaction is forgotten like any other (against TX-8).
    EvictOpenProducer,
    /// The offsets of an aborted transaction are committed (against TX-2).
    StagedOffsetsCount,
    /// A transaction commits although its member has lost the partitions of its offsets (against TX-2).
    OffsetsOfOldOwner,
    /// An end of any epoch decides the open transaction (against TX-1).
    EndAnyEpoch,
    /// In compaction, an aborted record replaces the older ones of its key (against TX-10).
    AbortedRecordIsLast,
    /// Compaction leaves the transactional flag of committed batches (against TX-10).
    KeepFlag,
    /// A writer's transaction commits even if its number was committed before (against TX-14).
    AnyNumber,
    /// A move ends before its added replicas are in sync (against OPS-6).
    EndMoveEarly,
    /// A move ends although too few replicas of its target are in sync (against OPS-6).
    EndMoveBelowMinimum,
    /// The effective minimum counts the replicas that a move adds (against OPS-7).
    MinimumCountsCopies,
    /// A new target drops an added replica that is in sync (against OPS-5).
    DropInSyncReplica,
    /// A cancelled move drops its added replicas at once (against OPS-5).
    CancelAtOnce,
    /// The leader epoch stays when a replica leaves (against OPS-6).
    KeepEpochAtRemoval,
    /// An unclean election takes a copy although there is a complete replica (against OPS-8).
    ElectAnyCopy,
    /// A follower drops its records without telling the quorum (against OPS-8).
    BeginAnewSilently,
    /// A copy keeps its turn although its partition has no leader (against OPS-9).
    KeepTurn,
    /// A copy goes on although the tombstone horizon has passed the clean end that it has noted (against OPS-10).
    HorizonPassesCopy,
    /// A copy notes the highest clean end of its sources (against OPS-10).
    NoteHighestCleanEnd,
    /// A node deletes a log by an image that is older than its registration (against R14).
    DeleteByOldImage,
    /// The planner does not count the moves that are under way (against OPS-16).
    ForgetMoves,
}

/// Decides which fault the code has.
pub trait Faults: Send + 'static {
    /// The code's fault, if it has one.
    fn planted() -> Option<Fault>;

    /// Whether the code has this fault.
    #[inline]
    fn has(fault: Fault) -> bool {
        Self::planted() == Some(fault)
    }
}

/// The protocol without faults.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NoFaults;

impl Faults for NoFaults {
    #[inline]
    fn planted() -> Option<Fault> {
        None
    }
}
