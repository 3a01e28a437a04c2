//! Classic groups: their members join, fetch assignments, fail and return, and their coordinators change.

use std::sync::Arc;
use std::time::Duration;

use quorate_metadata::{Assignment, ClassicMember, Committer, Tenant};
use quorate_types::{ErrorCode, GroupEpoch, InstanceId};

use crate::test_world::{SESSION, World, group, member};
use crate::{
    ClassicAnswer, ClassicCaller, ClassicRequest, GroupError, GroupTiming, Join, Joined, RequestId,
};

const REBALANCE: Duration = Duration::from_secs(20);

fn bytes(text: &str) -> Arc<[u8]> {
    text.as_bytes().into()
}

/// A member that has its id already, or a new one that needs none.
pub(crate) fn join(name: &str, has_id: bool) -> Join {
    Join {
        group: group(),
        member: has_id.then(|| member(name)),
        new_id: member(name),
        requires_known_member_id: false,
        can_skip_assignment: true,
        protocol_type: "consumer".to_owned(),
        protocols: vec![
            ("range".to_owned(), bytes(name)),
            ("sticky".to_owned(), bytes(name)),
        ],
        profile: ClassicMember {
            instance: None,
            client_id: name.to_owned(),
            client_host: String::new(),
            session_timeout_ms: SESSION.as_millis() as u32,
            rebalance_timeout_ms: REBALANCE.as_millis() as u32,
            metadata: Arc::default(),
            assignment: Arc::default(),
        },
        tenant: Tenant::Privileged,
    }
}

fn static_join(name: &str, instance: &str) -> Join {
    let mut join = join(name, false);
    join.profile.instance = Some(InstanceId::new(instance).unwrap());
    join
}

pub(crate) fn caller(name: &str, generation: u32) -> ClassicCaller {
    ClassicCaller {
        group: group(),
        member: member(name),
        instance: None,
        generation: GroupEpoch::new(generation),
    }
}

pub(crate) fn assignments<'a>(to: impl Iterator<Item = &'a str>) -> Vec<Assignment> {
    let assign = |to| Assignment {
        member: member(to),
        assignment: bytes(&format!("for {to}")),
    };
    to.map(assign).collect()
}

impl World {
    pub(crate) fn request(&mut self, event: ClassicRequest) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        let node = self.coordinator();
        self.with(node, |coordinator, cx, out| {
            coordinator.handle_classic_request(cx, request, event, out);
        });
        request
    }

    pub(crate) fn joins(&mut self, join: Join) -> RequestId {
        self.request(ClassicRequest::Join(Box::new(join)))
    }

    fn joined(&mut self, request: RequestId) -> Joined {
        match self.classic_answers.remove(&request) {
            Some(Ok(ClassicAnswer::Joined(joined))) => joined,
            other => panic!("{other:?}"),
        }
    }

    fn sync(&mut self, name: &str, generation: u32, assigns: &[&str]) -> RequestId {
        self.request(ClassicRequest::Sync {
            caller: caller(name, generation),
            assignments: assignments(assigns.iter().copied()),
        })
    }

    fn assignment(&mut self, request: RequestId) -> String {
        match self.classic_answers.remove(&request) {
            Some(Ok(ClassicAnswer::Synced { assignment, .. })) => {
                String::from_utf8(assignment.to_vec()).unwrap()
            }
            other => panic!("{other:?}"),
        }
    }

    fn heartbeat(&mut self, name: &str, generation: u32) -> Option<ErrorCode> {
        let request = self.request(ClassicRequest::Heartbeat(caller(name, generation)));
        let answer = self.classic_answers.remove(&request).unwrap();
        answer.err().map(|error| error.code())
    }

    pub(crate) fn leave(&mut self, name: &str) {
        let request = self.request(ClassicRequest::Leave {
            group: group(),
            member: Some(member(name)),
            instance: None,
        });
        assert_eq!(
            self.classic_answers.remove(&request),
            Some(Ok(ClassicAnswer::Done))
        );
    }

    /// A group of new members at generation 1, with their assignments.
    fn with_members(names: &[&str]) -> Self {
        let mut world = Self::new(4, GroupTiming::default());
        let joins: Vec<_> = names
            .iter()
            .map(|name| world.joins(join(name, false)))
            .collect();
        world.pass(Duration::from_millis(500));
        for (request, name) in joins.into_iter().zip(names) {
            let joined = world.joined(request);
            assert_eq!((joined.generation.get(), joined.member), (1, member(name)));
        }
        for name in names.iter().rev() {
            let assigns = if *name == names[0] { names } else { &[] };
            world.sync(name, 1, assigns);
        }
        world.classic_answers.clear();
        world
    }
}

#[test]
fn members_get_what_their_leader_assigns() {
    let mut world = World::new(4, GroupTiming::default());
    let join_a = world.joins(join("a", false));
    let join_b = world.joins(join("b", false));
    world.pass(Duration::from_millis(450));
    assert!(world.classic_answers.is_empty(), "others may join");
    world.pass(Duration::from_millis(50));
    let a = world.joined(join_a);
    let b = world.joined(join_b);
    assert_eq!(
        (a.leader.unwrap(), b.leader.unwrap()),
        (member("a"), member("a"))
    );
    assert_eq!((&a.protocol[..], a.members.len()), ("range", 2));
    assert_eq!(&a.members[1].1.metadata[..], b"b");
    assert!(b.members.is_empty(), "only the leader needs them");
    let b = world.sync("b", 1, &[]);
    assert!(
        world.classic_answers.is_empty(),
        "the leader has not assigned yet"
    );
    assert_eq!(world.heartbeat("b", 1), None);
    let a = world.sync("a", 1, &["a", "b", "stranger"]);
    assert_eq!(world.assignment(a), "for a");
    assert_eq!(world.assignment(b), "for b");
    // An answer that was lost is given again.
    let again = world.sync("b", 1, &[]);
    assert_eq!(world.assignment(again), "for b");
    assert_eq!(world.heartbeat("a", 1), None);
}

#[test]
fn a_member_that_joins_or_leaves_makes_all_others_join_again() {
    let mut world = World::with_members(&["a", "b"]);
    let join_c = world.joins(join("c", false));
    assert_eq!(
        world.heartbeat("a", 1),
        Some(ErrorCode::RebalanceInProgress)
    );
    let sync = world.sync("a", 1, &[]);
    let late = world.classic_answers.remove(&sync).unwrap().unwrap_err();
    assert_eq!(late, GroupError::Rebalancing);
    let join_a = world.joins(join("a", true));
    assert!(world.classic_answers.is_empty(), "b has not joined");
    world.leave("b");
    let a = world.joined(join_a);
    let c = world.joined(join_c);
    assert_eq!((a.generation.get(), a.members.len()), (2, 2));
    assert_eq!((c.leader.unwrap(), world.members()), (member("a"), 2));
    assert_eq!(world.heartbeat("a", 1), Some(ErrorCode::IllegalGeneration));
    assert_eq!(world.heartbeat("b", 1), Some(ErrorCode::UnknownMemberId));
}

#[test]
fn members_that_are_silent_or_do_not_join_in_time_are_removed() {
    let mut world = World::with_members(&["a", "b", "c"]);
    for _ in 0..6 {
        world.pass(SESSION / 5);
        for name in ["a", "b"] {
            world.heartbeat(name, 1);
        }
    }
    // The session of c has ended. Now b sends heartbeats, but does not join again.
    let a = world.joins(join("a", true));
    for _ in 0..8 {
        world.pass(REBALANCE / 10);
        assert_eq!(
            world.heartbeat("b", 1),
            Some(ErrorCode::RebalanceInProgress)
        );
    }
    assert!(world.classic_answers.is_empty());
    world.pass(REBALANCE / 5);
    assert_eq!(world.joined(a).members.len(), 1);
    // A leader that never assigns is removed, too.
    let join_b = world.joins(join("b", false));
    let join_a = world.joins(join("a", true));
    let a = world.joined(join_a);
    let b = world.joined(join_b);
    assert_eq!((a.leader.unwrap(), b.generation.get()), (member("a"), 3));
    world.sync("b", 3, &[]);
    for _ in 0..21 {
        world.pass(REBALANCE / 20);
        world.heartbeat("a", 3);
    }
    assert_eq!(world.heartbeat("a", 3), Some(ErrorCode::UnknownMemberId));
}

#[test]
fn commits_of_the_current_generation_keep_the_session() {
    for (generation, stays) in [(1, true), (0, false)] {
        let mut world = World::with_members(&["a"]);
        let by = Committer {
            member: member("a"),
            epoch: GroupEpoch::new(generation),
            sequence: None,
        };
        for _ in 0..3 {
            world.pass(SESSION * 2 / 3);
            let node = world.coordinator();
            world.with(node, |coordinator, cx, _out| {
                let _removed = coordinator.commit(cx, &group(), Some(&by), &Tenant::Privileged);
            });
        }
        assert_eq!(world.members(), usize::from(stays));
    }
}

#[test]
fn another_coordinator_causes_no_rebalance() {
    let mut world = World::with_members(&["a", "b"]);
    world.fence_coordinator();
    world.pass(SESSION);
    for name in ["a", "b"] {
        assert_eq!(world.heartbeat(name, 1), None);
        let sync = world.sync(name, 1, &[]);
        assert_eq!(world.assignment(sync), format!("for {name}"));
    }
    world.pass(SESSION / 2);
    assert_eq!(world.heartbeat("a", 1), None);
    world.pass(SESSION);
    assert_eq!(world.members(), 0, "no session lasts forever");
}

#[test]
fn another_coordinator_goes_on_between_the_phases_of_a_rebalance() {
    let mut world = World::new(4, GroupTiming::default());
    let a = world.joins(join("a", false));
    let b = world.joins(join("b", false));
    world.pass(Duration::from_millis(500));
    assert_eq!(world.joined(a).generation, world.joined(b).generation);
    let b = world.sync("b", 1, &[]);
    world.fence_coordinator();
    let moved = world.classic_answers.remove(&b).unwrap().unwrap_err();
    assert_eq!(moved.code(), ErrorCode::NotCoordinator);
    let b = world.sync("b", 1, &[]);
    let a = world.sync("a", 1, &["a", "b"]);
    assert_eq!(world.assignment(a), "for a");
    assert_eq!(world.assignment(b), "for b");
}

#[test]
fn a_lost_outcome_of_a_generation_makes_nobody_join_again() {
    let mut world = World::new(4, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    let a = world.joins(join("a", false));
    world.pass(Duration::from_millis(500));
    let mut held = world.held_proposals.take().unwrap();
    let (node, proposed) = held.remove(0);
    let crate::Action::Propose { id, change } = proposed else {
        panic!("{proposed:?}")
    };
    world.with(node, |coordinator, cx, out| {
        coordinator.on_proposal_result(cx, id, crate::ProposalResult::Unknown, out);
    });
    let changes = vec![change];
    world.apply(quorate_metadata::Command::AlterGroups { changes });
    assert_eq!(world.joined(a).generation.get(), 1);
    world.pass(Duration::from_secs(1));
    assert_eq!(world.heartbeat("a", 1), None);
}

/// The quorum's answer to the proposal may come after the image that shows it.
#[test]
fn a_member_can_fetch_its_assignment_as_soon_as_it_has_joined() {
    let mut world = World::new(4, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    let a = world.joins(join("a", false));
    world.pass(Duration::from_millis(500));
    let (_, proposed) = world.held_proposals.take().unwrap().remove(0);
    let crate::Action::Propose { change, .. } = proposed else {
        panic!("{proposed:?}")
    };
    let changes = vec![change];
    world.apply(quorate_metadata::Command::AlterGroups { changes });
    assert_eq!(world.joined(a).generation.get(), 1);
    assert_eq!(world.heartbeat("a", 1), None);
    let again = world.joins(join("a", true));
    assert_eq!(world.joined(again).generation.get(), 1);
}

#[test]
fn a_slow_quorum_delays_a_rebalance_and_a_refused_one_is_repeated() {
    let mut world = World::new(4, GroupTiming::default());
    world.held_proposals = Some(Vec::new());
    let join_a = world.joins(join("a", false));
    world.pass(Duration::from_millis(500));
    // This one comes too late, and its delay ends while the first generation is proposed.
    let join_b = world.joins(join("b", false));
    world.pass(Duration::from_secs(3));
    let held = world.held_proposals.take().unwrap();
    assert_eq!(held.len(), 1);
    // Meanwhile a tool has committed an offset, so the generation names an old version.
    let commits = vec![quorate_metadata::OffsetCommit {
        group: group(),
        coordinator_epoch: world.image.coordinator(&group()).epoch,
        committer: None,
        offsets: Vec::new(),
        arrival_order: None,
        claim: None,
    }];
    world.apply(quorate_metadata::Command::CommitOffsets { commits });
    for (node, action) in held {
        world.carry_out(node, action);
    }
    world.pass(Duration::from_secs(1));
    let a = world.joined(join_a);
    let b = world.joined(join_b);
    assert_eq!((a.generation, a.members.len()), (b.generation, 2));
}

#[test]
fn members_of_the_other_protocol_may_be_faster() {
    let mut world = World::new(4, GroupTiming::default());
    let a = world.joins(join("a", false));
    world.beat("k").unwrap();
    let refused = world.classic_answers.remove(&a).unwrap().unwrap_err();
    assert_eq!(refused, GroupError::Rebalancing);
}

#[test]
fn a_static_member_that_returns_gets_its_place_and_the_old_one_is_fenced() {
    let mut world = World::new(4, GroupTiming::default());
    let a = world.joins(static_join("a", "one"));
    let b = world.joins(join("b", false));
    world.pass(Duration::from_millis(500));
    assert_eq!(world.joined(a).leader.unwrap(), member("a"));
    world.joined(b);
    world.sync("b", 1, &[]);
    world.sync("a", 1, &["a", "b"]);
    world.classic_answers.clear();
    let rejoin = world.joins(static_join("a2", "one"));
    let back = world.joined(rejoin);
    assert_eq!(
        (back.generation.get(), back.leader.unwrap()),
        (1, member("a2"))
    );
    assert!(back.skips_assignment);
    let sync = world.sync("a2", 1, &[]);
    assert_eq!(world.assignment(sync), "for a");
    assert_eq!(world.heartbeat("b", 1), None);
    let mut former = caller("a", 1);
    former.instance = Some(InstanceId::new("one").unwrap());
    let heartbeat = world.request(ClassicRequest::Heartbeat(former));
    let fenced = world
        .classic_answers
        .remove(&heartbeat)
        .unwrap()
        .unwrap_err();
    assert_eq!(fenced, GroupError::FencedInstance);
    // A client that does not know how to skip the assignment must not believe that it leads.
    let mut request = static_join("a3", "one");
    request.can_skip_assignment = false;
    let rejoin = world.joins(request);
    let old = world.joined(rejoin);
    assert_eq!((old.leader.unwrap(), old.members.len()), (member("a2"), 0));
}

#[test]
fn a_new_member_gets_its_id_first_if_it_can() {
    let mut world = World::new(4, GroupTiming::default());
    let mut new = join("a", false);
    new.requires_known_member_id = true;
    let first = world.joins(new);
    let error = world.classic_answers.remove(&first).unwrap().unwrap_err();
    assert_eq!(error, GroupError::MemberIdRequired(member("a")));
    let a = world.joins(join("a", true));
    world.pass(Duration::from_millis(500));
    assert_eq!(world.joined(a).member, member("a"));
    let stranger = world.joins(join("b", true));
    let unknown = world
        .classic_answers
        .remove(&stranger)
        .unwrap()
        .unwrap_err();
    assert_eq!(unknown.code(), ErrorCode::UnknownMemberId);
}

#[test]
fn members_need_an_assignor_in_common_and_short_metadata() {
    let mut world = World::with_members(&["a"]);
    let mut other = join("b", false);
    other.protocols = vec![("own".to_owned(), bytes("b"))];
    let mut connect = join("b", false);
    connect.protocol_type = "connect".to_owned();
    let mut long = join("b", false);
    long.protocols[0].1 = vec![0; 2 << 20].into();
    for (wrong, why) in [
        (other, ErrorCode::InconsistentGroupProtocol),
        (connect, ErrorCode::InconsistentGroupProtocol),
        (long, ErrorCode::MessageTooLarge),
    ] {
        let request = world.joins(wrong);
        let refused = world.classic_answers.remove(&request).unwrap().unwrap_err();
        assert_eq!(refused.code(), why);
        assert_eq!(world.heartbeat("a", 1), None, "the others notice nothing");
    }
    // A member of the other protocol is refused as well.
    assert_eq!(world.beat("k").unwrap_err(), GroupError::OtherProtocol);
}

#[test]
fn a_group_without_members_and_offsets_is_deleted_at_the_next_step_of_uptime() {
    let mut world = World::with_members(&["a"]);
    world.leave("a");
    assert!(world.image.group(&group()).is_some(), "tools still find it");

    world.apply(quorate_metadata::Command::AdvanceUptime);
    assert!(world.image.group(&group()).is_none());
    // Its next generation has another number, so that late requests of the last one are refused.
    let a = world.joins(join("a", false));
    world.pass(Duration::from_millis(500));
    assert_eq!(world.joined(a).generation.get(), 3);
}

fn large_join(name: &str, has_id: bool, metadata_bytes: usize) -> Join {
    Join {
        protocols: vec![("range".to_owned(), vec![0; metadata_bytes].into())],
        ..join(name, has_id)
    }
}

/// Kafka stores a group in one record of about 1 MB.
#[test]
fn a_group_holds_a_megabyte_and_the_limit_can_be_raised() {
    for (max_classic_bytes, member_bytes) in [
        (GroupTiming::default().max_classic_bytes, 260_000),
        (8 << 20, 2_000_000),
    ] {
        let timing = GroupTiming {
            max_classic_bytes,
            ..GroupTiming::default()
        };
        let mut world = World::new(4, timing);
        let names = ["a", "b", "c", "d"];
        let joins = names.map(|name| world.joins(large_join(name, false, member_bytes)));
        world.pass(Duration::from_millis(500));
        assert_eq!(world.joined(joins[0]).members.len(), 4);

        let mut sync = |bytes: usize| {
            let assignments = names.map(|name| Assignment {
                member: member(name),
                assignment: vec![0; bytes].into(),
            });
            let request = world.request(ClassicRequest::Sync {
                caller: caller("a", 1),
                assignments: assignments.into(),
            });
            let answer = world.classic_answers.remove(&request).unwrap();
            answer.err().map(|error| error.code())
        };
        assert_eq!(
            sync(max_classic_bytes / 4),
            Some(ErrorCode::MessageTooLarge)
        );
        assert_eq!(sync(member_bytes), None);
    }
}

#[test]
fn a_full_group_refuses_the_newcomer_and_not_one_of_its_members() {
    let large = GroupTiming::default().max_classic_bytes * 2 / 3;
    let mut world = World::new(4, GroupTiming::default());
    world.joins(large_join("a", false, large));
    world.pass(Duration::from_millis(500));
    world.sync("a", 1, &["a"]);

    let newcomer = world.joins(large_join("b", false, large));
    let refusal = world
        .classic_answers
        .remove(&newcomer)
        .unwrap()
        .unwrap_err();
    assert!(refusal.to_string().contains("group-max-bytes"), "{refusal}");

    let rejoin = world.joins(large_join("a", true, large));
    assert_eq!(world.joined(rejoin).generation.get(), 2);
}

#[test]
fn a_classic_group_takes_more_than_a_thousand_members() {
    let mut world = World::new(4, GroupTiming::default());
    let joins: Vec<_> = (0..1_001)
        .map(|number| world.joins(join(&format!("m{number}"), false)))
        .collect();
    world.pass(Duration::from_millis(500));
    assert_eq!(world.joined(joins[0]).members.len(), 1_001);
}

#[test]
fn the_new_session_timeout_of_a_static_member_survives_its_coordinator() {
    let mut world = World::new(4, GroupTiming::default());
    world.joins(static_join("a", "one"));
    world.pass(Duration::from_millis(500));
    world.sync("a", 1, &["a"]);

    let mut restarted = static_join("a2", "one");
    restarted.profile.session_timeout_ms *= 4;
    let rejoin = world.joins(restarted);
    assert_eq!(&world.joined(rejoin).members[0].1.metadata[..], b"a2");

    world.fence_coordinator();
    world.pass(SESSION * 3);
    assert_eq!(world.heartbeat("a2", 1), None);
}

#[test]
fn a_group_cannot_be_deleted_while_its_first_members_join() {
    let mut world = World::new(4, GroupTiming::default());
    world.joins(join("a", false));

    world.requests += 1;
    let request = RequestId(world.requests);
    let node = world.coordinator();
    world.with(node, |coordinator, cx, out| {
        coordinator.delete(cx, request, &group(), out);
    });

    let answer = world.answers.remove(&request);
    assert_eq!(answer, Some(Err(GroupError::NonEmpty)));
}
