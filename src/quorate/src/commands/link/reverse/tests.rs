//! Runs the plan of a reversal against a model of two clusters, each with the topics `a` and `b`.

use quorate_proto::v1::{self, MirrorState};

use super::plan::{
    Clusters, Conflict, Difference, ReversalProgress, Step, next_step, unwritable_topics,
};

const END: i64 = 10;

fn link(source: &str, mirrors: Vec<v1::MirrorDescription>) -> v1::LinkDescription {
    let settings = v1::LinkSettings {
        source_cluster_id: source.to_owned(),
        topics: vec![".*".to_owned()],
        replication_factor: 5,
        ..Default::default()
    };
    v1::LinkDescription {
        name: "dr".to_owned(),
        settings: Some(settings),
        mirrors,
        ..Default::default()
    }
}

fn mirror(name: &str, cluster: &str, source: &str, state: MirrorState) -> v1::MirrorDescription {
    v1::MirrorDescription {
        name: name.to_owned(),
        topic_id: format!("{cluster}-{name}").into(),
        source_topic_id: format!("{source}-{name}").into(),
        state: state.into(),
        partitions: vec![v1::MirrorPartition::default()],
        ..Default::default()
    }
}

fn progress() -> ReversalProgress {
    ReversalProgress {
        old_link: "dr".to_owned(),
        new_link: "dr".to_owned(),
        ..ReversalProgress::default()
    }
}

/// The standby `west` copies from the source `east`.
struct Model {
    clusters: Clusters,
    /// The log end of topic `a` at the source. All other logs end at [`END`].
    source_end: i64,
    divergences: Vec<v1::Divergence>,
}

impl Model {
    fn new(state: MirrorState) -> Self {
        let cluster = |id: &str, links| v1::DescribeLinksResponse {
            links,
            kafka_cluster_id: id.to_owned(),
            kafka_addresses: vec![format!("{id}:9092")],
            time_ms: 0,
        };
        let topic = |name: &str| v1::TopicSummary {
            name: name.to_owned(),
            topic_id: format!("east-{name}").into(),
            partitions: 1,
            replication_factor: 1,
        };

        let mirrors = ["a", "b"].map(|name| mirror(name, "west", "east", state));
        Self {
            clusters: Clusters {
                standby: cluster("west", vec![link("east", mirrors.into())]),
                source: cluster("east", Vec::new()),
                source_topics: ["a", "b"].map(topic).into(),
            },
            source_end: END,
            divergences: Vec::new(),
        }
    }

    fn take(&mut self, step: &Step, progress: &mut ReversalProgress) {
        let Clusters {
            standby, source, ..
        } = &mut self.clusters;
        let edit = |cluster: &mut v1::DescribeLinksResponse,
                    name: &str,
                    state: Option<MirrorState>,
                    end: Option<i64>| {
            let mirror = cluster.links[0]
                .mirrors
                .iter_mut()
                .find(|mirror| mirror.name == name)
                .unwrap();
            mirror.set_state(state.unwrap_or(mirror.state()));
            mirror.partitions[0].handover = end.map(|end| v1::Handover {
                end,
                last_epoch: Some(1),
            });
        };

        match step {
            Step::CatchUp => progress.has_caught_up = true,
            Step::CreateLink(settings) => source
                .links
                .push(link(&settings.source_cluster_id, Vec::new())),
            Step::Close(topics) => {
                let closed = topics
                    .iter()
                    .map(|topic| mirror(&topic.name, "east", "west", MirrorState::Closed));
                source.links[0].mirrors.extend(closed);
            }
            Step::AwaitClosing(topics) => {
                let end = if topics[0] == "a" {
                    self.source_end
                } else {
                    END
                };
                edit(source, &topics[0], None, Some(end));
            }
            Step::Promote(topics) => {
                for topic in topics {
                    let closed = source.links[0]
                        .mirrors
                        .iter()
                        .find(|mirror| mirror.name == *topic);
                    assert!(
                        closed.unwrap().partitions[0].handover.is_some(),
                        "both would accept writes (I64)"
                    );
                    edit(standby, topic, Some(MirrorState::Promoted), None);
                }
            }
            Step::AwaitPromotion(topics) => edit(standby, &topics[0], None, Some(END)),
            Step::CheckHandovers => progress.divergences = Some(self.divergences.clone()),
            Step::Resume(topics) => {
                for topic in topics {
                    assert!(progress.divergences.is_some(), "the logs were not compared");
                    assert_eq!(topic.source_topic_id, format!("west-{}", topic.name));
                    assert_eq!(topic.handovers[0].end, END);
                    edit(source, &topic.name, Some(MirrorState::Copying), None);
                }
            }
            Step::HandOverGroups => progress.has_handed_over_groups = true,
            Step::DeleteLink => {
                assert!(progress.has_handed_over_groups);
                standby.links.clear();
            }
            Step::ReportConflicts(_) | Step::Done => {}
        }
    }

    /// Runs the command, which is interrupted after `limit` steps, and returns the steps.
    fn run(&mut self, limit: usize) -> Vec<Step> {
        let mut progress = progress();
        let mut steps = Vec::new();
        while steps.len() < limit
            && !matches!(steps.last(), Some(Step::Done | Step::ReportConflicts(_)))
        {
            let step = next_step(&self.clusters, &progress).unwrap();
            self.take(&step, &mut progress);
            steps.push(step);
        }
        steps
    }

    fn finish(&mut self) -> Step {
        self.run(100).pop().unwrap()
    }

    fn source_states(&self) -> Vec<MirrorState> {
        self.clusters.source.links[0]
            .mirrors
            .iter()
            .map(v1::MirrorDescription::state)
            .collect()
    }

    fn obstacle(&self) -> String {
        let progress = ReversalProgress {
            has_caught_up: true,
            ..progress()
        };
        next_step(&self.clusters, &progress).unwrap_err().why
    }
}

fn conflict_in_a(difference: Difference) -> Step {
    Step::ReportConflicts(vec![Conflict {
        topic: "a".to_owned(),
        partition: 0,
        difference,
    }])
}

#[test]
fn a_reversal_can_be_interrupted_after_any_step() {
    let steps = Model::new(MirrorState::Copying).run(100);
    let [
        Step::CatchUp,
        Step::CreateLink(settings),
        ..,
        Step::DeleteLink,
        Step::Done,
    ] = &steps[..]
    else {
        panic!("{steps:?}");
    };
    assert_eq!(settings.bootstrap, ["west:9092"]);
    assert_eq!(settings.topics, [".*"]);
    assert_eq!(settings.replication_factor, 0);

    for limit in 0..=steps.len() {
        let mut model = Model::new(MirrorState::Copying);
        model.run(limit);
        assert_eq!(
            model.finish(),
            Step::Done,
            "interrupted after {limit} steps"
        );
        assert_eq!(model.source_states(), [MirrorState::Copying; 2]);
    }
}

#[test]
fn topics_are_unwritable_only_between_the_closing_and_the_promotion() {
    let mut model = Model::new(MirrorState::Copying);
    let mut progress = progress();
    let mut expected = 0;
    while let Ok(step) = next_step(&model.clusters, &progress)
        && step != Step::Done
    {
        model.take(&step, &mut progress);
        match step {
            Step::Close(_) => expected = 2,
            Step::Promote(_) => expected = 0,
            _ => {}
        }
        assert_eq!(
            unwritable_topics(&model.clusters, &progress).len(),
            expected,
            "after {step:?}"
        );
    }
}

#[test]
fn after_a_disaster_only_the_topics_with_uncopied_records_must_be_deleted() {
    let mut model = Model::new(MirrorState::Forced);
    model.source_end = 15;
    let conflict = conflict_in_a(Difference::Uncopied(v1::OffsetRange {
        start: END,
        end: 15,
    }));
    assert_eq!(model.finish(), conflict);
    assert_eq!(
        model.source_states(),
        [MirrorState::Closed, MirrorState::Copying]
    );
    assert_eq!(model.finish(), conflict);

    model.clusters.source_topics.remove(0);
    model.clusters.source.links[0].mirrors.remove(0);
    assert_eq!(model.finish(), Step::Done);
}

#[test]
fn equal_ends_prove_nothing_if_the_source_has_diverged() {
    let mut model = Model::new(MirrorState::Forced);
    let reason = "lost its epoch".to_owned();
    model.divergences = vec![v1::Divergence {
        topic: "a".to_owned(),
        partition: 0,
        reason: reason.clone(),
    }];
    assert_eq!(model.finish(), conflict_in_a(Difference::Unknown(reason)));
    assert_eq!(
        model.source_states(),
        [MirrorState::Closed, MirrorState::Copying]
    );
}

#[test]
fn a_shorter_or_recreated_source_topic_never_becomes_a_mirror() {
    let mut shorter = Model::new(MirrorState::Forced);
    shorter.source_end = END - 1;
    let mut recreated = Model::new(MirrorState::Forced);
    recreated.clusters.source_topics[0].topic_id = "other".into();

    for mut model in [shorter, recreated] {
        let Step::ReportConflicts(conflicts) = model.finish() else {
            panic!("the reversal has finished");
        };
        assert!(
            matches!(&conflicts[..], [Conflict { topic, difference: Difference::Unknown(_), .. }] if topic == "a")
        );
    }
}

#[test]
fn nothing_is_closed_if_the_reversal_could_not_finish() {
    type Change = fn(&mut Clusters);
    let cases: [(Change, &str); 6] = [
        (
            |clusters| clusters.standby.links.clear(),
            "there is no link dr",
        ),
        (
            |clusters| clusters.source.kafka_cluster_id = "north".to_owned(),
            "not the link's source",
        ),
        (
            |clusters| clusters.source.links.push(link("north", Vec::new())),
            "copies from another cluster",
        ),
        (
            |clusters| clusters.standby.links[0].mirrors[0].set_state(MirrorState::Closed),
            "the other direction",
        ),
        (
            |clusters| clusters.source_topics.clear(),
            "has deleted the topic",
        ),
        (
            |clusters| {
                clusters.standby.links[0].mirrors[1].partitions[0].failure =
                    Some("bad CRC".to_owned())
            },
            "bad CRC",
        ),
    ];
    for (change, expected) in cases {
        let mut model = Model::new(MirrorState::Copying);
        change(&mut model.clusters);
        assert!(model.obstacle().contains(expected), "{}", model.obstacle());
    }
}

#[test]
fn a_mirror_that_was_copied_again_does_not_hold_up_the_others() {
    let mut model = Model::new(MirrorState::Copying);
    model.run(3);
    model.clusters.standby.links[0].mirrors[0].topic_id = "another".into();

    assert!(matches!(model.finish(), Step::ReportConflicts(_)));
    assert_eq!(
        model.source_states(),
        [MirrorState::Closed, MirrorState::Copying]
    );
}

#[test]
fn a_reversal_does_not_end_while_a_topic_is_closed() {
    let mut model = Model::new(MirrorState::Forced);
    model.source_end = 15;
    model.finish();
    model.clusters.standby.links[0].mirrors.remove(0);

    let progress = ReversalProgress {
        has_handed_over_groups: true,
        ..progress()
    };
    let obstacle = next_step(&model.clusters, &progress).unwrap_err();
    assert!(obstacle.why.contains("has closed topic a"), "{obstacle:?}");
}

#[test]
fn swapped_clusters_are_no_finished_reversal_after_a_promotion() {
    let mut model = Model::new(MirrorState::Forced);
    std::mem::swap(&mut model.clusters.source, &mut model.clusters.standby);
    assert!(model.obstacle().contains("is in the other cluster"));
}
