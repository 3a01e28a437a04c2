//! Decides the next step of a reversal (LK-17).
//!
//! The *standby* is the cluster that has the old link, and the *source* is the one that it copies from. Each step follows from
//! what the two clusters show, so that a reversal can be continued after an interruption at any point. The standby is never
//! promoted before the source has stopped accepting writes (I64).

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1;

use crate::commands::link::shared::{is_copying, name_topics};

/// What the two clusters show.
#[derive(Debug, Default)]
pub(super) struct Clusters {
    /// The standby's links, with their partitions.
    pub(super) standby: v1::DescribeLinksResponse,
    /// The source's links, with their partitions.
    pub(super) source: v1::DescribeLinksResponse,
    pub(super) source_topics: Vec<v1::TopicSummary>,
}

/// The links of a reversal, and the results of the steps that leave no trace in the clusters. A new run repeats those steps.
#[derive(Debug, Default)]
pub(super) struct ReversalProgress {
    pub(super) old_link: String,
    pub(super) new_link: String,
    /// Whether [`Step::CatchUp`] has succeeded.
    pub(super) has_caught_up: bool,
    /// The result of [`Step::CheckHandovers`]. It must be cleared when more topics are promoted.
    pub(super) divergences: Option<Vec<v1::Divergence>>,
    /// Whether [`Step::HandOverGroups`] has succeeded.
    pub(super) has_handed_over_groups: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Step {
    /// Wait for a round of the old link, so that the source's topics are closed only briefly.
    CatchUp,
    /// Create the new link at the source.
    CreateLink(v1::LinkSettings),
    /// Close these topics at the source.
    Close(Vec<v1::ReversedTopic>),
    /// Wait for the handovers of these topics at the source.
    AwaitClosing(Vec<String>),
    /// Promote these mirrors of the standby.
    Promote(Vec<String>),
    /// Wait for the handovers of these topics at the standby.
    AwaitPromotion(Vec<String>),
    /// Check that the source still has the records that the standby has copied (LK-9).
    CheckHandovers,
    /// Make these closed topics mirrors.
    Resume(Vec<v1::ReversedTopic>),
    /// Let the new link write the offsets of the source's idle groups.
    HandOverGroups,
    /// Stop, because these topics cannot become mirrors until the operator deletes them at the source.
    ReportConflicts(Vec<Conflict>),
    /// Delete the old link.
    DeleteLink,
    Done,
}

/// Why a reversal cannot continue.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Obstacle {
    pub(super) why: String,
    pub(super) hint: String,
}

/// A partition in which the source's log is not a prefix of the standby's.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Conflict {
    pub(super) topic: String,
    pub(super) partition: i32,
    pub(super) difference: Difference,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum Difference {
    /// The logs are the same up to these offsets, which the standby has never copied.
    Uncopied(v1::OffsetRange),
    /// The partition was added to the standby after its promotion, and a closed topic cannot get more partitions.
    AddedPartition,
    /// The logs may differ anywhere, for this reason.
    Unknown(String),
}

/// A topic of the old link that the source has too, and does not copy from the standby yet.
struct TopicPair<'a> {
    standby: &'a v1::MirrorDescription,
    source: &'a v1::TopicSummary,
    /// The source's topic as the new link shows it, once it is closed.
    closed: Option<&'a v1::MirrorDescription>,
}

impl TopicPair<'_> {
    fn is_recreated(&self) -> bool {
        self.source.topic_id != self.standby.source_topic_id
    }

    fn is_copied_again(&self) -> bool {
        self.closed
            .is_some_and(|closed| closed.source_topic_id != self.standby.topic_id)
    }

    fn to_request(&self, handovers: Vec<v1::Handover>) -> v1::ReversedTopic {
        v1::ReversedTopic {
            name: self.source.name.clone(),
            topic_id: self.source.topic_id.clone(),
            source_topic_id: self.standby.topic_id.clone(),
            handovers,
        }
    }

    /// Compares the two topics, once all their partitions have handovers.
    fn conflicts(&self, divergences: &[v1::Divergence]) -> Vec<Conflict> {
        let source_ends = self.closed.map(handovers).unwrap_or_default();
        let standby_ends = handovers(self.standby);
        let topic = &self.source.name;

        let compare = |index: usize| {
            let partition = i32::try_from(index).ok()?;
            let divergence = divergences
                .iter()
                .find(|other| other.partition == partition && other.topic == *topic);
            let ends = [&source_ends, &standby_ends]
                .map(|ends| ends.get(index).map(|handover| handover.end));
            let unknown = |reason: &str| Difference::Unknown(reason.to_owned());

            let difference = match (divergence, ends) {
                _ if index >= self.source.partitions as usize => Difference::AddedPartition,
                _ if self.is_recreated() => {
                    unknown("the topic was deleted and created again at the source")
                }
                _ if self.is_copied_again() => {
                    unknown("the mirror was deleted and copied again after the topic was closed")
                }
                (Some(divergence), _) => unknown(&divergence.reason),
                (None, [Some(end), Some(start)]) if end == start => return None,
                (None, [Some(end), Some(start)]) if end > start => {
                    Difference::Uncopied(v1::OffsetRange { start, end })
                }
                (None, [Some(_), Some(_)]) => {
                    unknown("the source has lost records that were already copied")
                }
                (None, _) => unknown("only the source has this partition"),
            };
            Some(Conflict {
                topic: topic.clone(),
                partition,
                difference,
            })
        };
        let partitions = (self.source.partitions as usize)
            .max(source_ends.len())
            .max(standby_ends.len());
        (0..partitions).filter_map(compare).collect()
    }
}

fn handovers(mirror: &v1::MirrorDescription) -> Vec<v1::Handover> {
    mirror
        .partitions
        .iter()
        .map_while(|partition| partition.handover)
        .collect()
}

fn is_closed(mirror: &v1::MirrorDescription) -> bool {
    mirror.state() == v1::MirrorState::Closed
}

fn lacks_handovers(mirror: &v1::MirrorDescription) -> bool {
    mirror
        .partitions
        .iter()
        .any(|partition| partition.handover.is_none())
}

fn names<'a>(mirrors: impl Iterator<Item = &'a v1::MirrorDescription>) -> Option<Vec<String>> {
    let names: Vec<String> = mirrors.map(|mirror| mirror.name.clone()).collect();
    (!names.is_empty()).then_some(names)
}

pub(super) fn find_link<'a>(
    cluster: &'a v1::DescribeLinksResponse,
    name: &str,
) -> Option<&'a v1::LinkDescription> {
    cluster.links.iter().find(|link| link.name == name)
}

fn copies_from(link: &v1::LinkDescription, cluster: &v1::DescribeLinksResponse) -> bool {
    let settings = link.settings.as_ref();
    settings.is_some_and(|settings| settings.source_cluster_id == cluster.kafka_cluster_id)
}

/// Returns the step to take next.
///
/// # Errors
/// If the operator must act first.
pub(super) fn next_step(
    clusters: &Clusters,
    progress: &ReversalProgress,
) -> Result<Step, Obstacle> {
    let new_link = find_link(&clusters.source, &progress.new_link);
    let Some(old_link) = find_link(&clusters.standby, &progress.old_link) else {
        if let Some(link) = new_link
            && copies_from(link, &clusters.standby)
        {
            return match names(link.mirrors.iter().filter(|mirror| !is_copying(mirror))) {
                None => Ok(Step::Done),
                Some(topics) => Err(Obstacle {
                    why: format!(
                        "link {} is in the other cluster, where it no longer copies {}",
                        link.name,
                        name_topics(&topics)
                    ),
                    hint: "swap the two clusters: --source-cluster names the one from which the link has copied".to_owned(),
                }),
            };
        }
        return Err(Obstacle {
            why: format!("there is no link {}", progress.old_link),
            hint: "run the command against the cluster that has the mirrors; `quorate link list` shows its links".to_owned(),
        });
    };
    check_links(clusters, old_link, new_link)?;

    let pairs = pair_topics(clusters, old_link, new_link)?;
    let open_pairs = || {
        pairs
            .iter()
            .filter(|pair| pair.closed.is_none() && !pair.is_recreated())
    };
    // Even after a forced promotion, the source may have topics that the standby has not seen.
    if !progress.has_caught_up && (new_link.is_none() || open_pairs().next().is_some()) {
        return Ok(Step::CatchUp);
    }
    check_mirrors(old_link, open_pairs().map(|pair| pair.standby))?;

    let Some(new_link) = new_link else {
        return Ok(Step::CreateLink(opposite_settings(
            old_link,
            &clusters.standby,
        )));
    };
    let topics: Vec<_> = open_pairs()
        .map(|pair| pair.to_request(Vec::new()))
        .collect();
    if !topics.is_empty() {
        return Ok(Step::Close(topics));
    }
    if let Some(topics) = names(
        new_link
            .mirrors
            .iter()
            .filter(|mirror| is_closed(mirror) && lacks_handovers(mirror)),
    ) {
        return Ok(Step::AwaitClosing(topics));
    }

    if let Some(topics) = names(old_link.mirrors.iter().filter(|mirror| is_copying(mirror))) {
        return Ok(Step::Promote(topics));
    }
    if let Some(topics) = names(
        old_link
            .mirrors
            .iter()
            .filter(|mirror| lacks_handovers(mirror)),
    ) {
        return Ok(Step::AwaitPromotion(topics));
    }

    let step = step_after_promotion(&pairs, progress);
    let closed_topics = names(new_link.mirrors.iter().filter(|mirror| is_closed(mirror)));
    match (step, closed_topics) {
        (Step::DeleteLink, Some(topics)) => Err(Obstacle {
            why: format!(
                "the source has closed {}, which this cluster no longer has",
                name_topics(&topics)
            ),
            hint: format!(
                "at the source, delete what you no longer need, or open it again with `quorate link promote {} {} --force`",
                new_link.name,
                topics.join(" ")
            ),
        }),
        (step, _) => Ok(step),
    }
}

/// Whether both links exist, each copying from the other's cluster.
pub(super) fn has_opposite_link(clusters: &Clusters, progress: &ReversalProgress) -> bool {
    let new_link = find_link(&clusters.source, &progress.new_link);
    find_link(&clusters.standby, &progress.old_link).is_some()
        && new_link.is_some_and(|link| copies_from(link, &clusters.standby))
}

/// The topics that are closed at the source, but not promoted at the standby yet.
pub(super) fn unwritable_topics(clusters: &Clusters, progress: &ReversalProgress) -> Vec<String> {
    let names_in = |link: Option<&v1::LinkDescription>,
                    has_state: fn(&v1::MirrorDescription) -> bool| {
        let mirrors = link.into_iter().flat_map(|link| &link.mirrors);
        BTreeSet::from_iter(
            mirrors
                .filter(|mirror| has_state(mirror))
                .map(|mirror| mirror.name.clone()),
        )
    };
    let closed = names_in(find_link(&clusters.source, &progress.new_link), is_closed);
    let copying = names_in(find_link(&clusters.standby, &progress.old_link), is_copying);
    closed.intersection(&copying).cloned().collect()
}

fn step_after_promotion(pairs: &[TopicPair<'_>], progress: &ReversalProgress) -> Step {
    let mut topics = Vec::new();
    let mut conflicts = Vec::new();
    for pair in pairs {
        let Some(divergences) = &progress.divergences else {
            return Step::CheckHandovers;
        };
        match pair.conflicts(divergences) {
            more if more.is_empty() => topics.push(pair.to_request(handovers(pair.standby))),
            more => conflicts.extend(more),
        }
    }

    if !topics.is_empty() {
        Step::Resume(topics)
    } else if !progress.has_handed_over_groups {
        Step::HandOverGroups
    } else if !conflicts.is_empty() {
        Step::ReportConflicts(conflicts)
    } else {
        Step::DeleteLink
    }
}

/// Checks that the links connect these two clusters, and that no reversal is under way in the other direction.
fn check_links(
    clusters: &Clusters,
    old_link: &v1::LinkDescription,
    new_link: Option<&v1::LinkDescription>,
) -> Result<(), Obstacle> {
    if clusters.source.kafka_cluster_id == clusters.standby.kafka_cluster_id {
        return Err(Obstacle {
            why: "--source-cluster is the cluster that has the link".to_owned(),
            hint: "name the cluster from which the link copies".to_owned(),
        });
    }
    if !copies_from(old_link, &clusters.source) {
        let id = &clusters.source.kafka_cluster_id;
        return Err(Obstacle {
            why: format!("--source-cluster is cluster {id}, which is not the link's source"),
            hint: format!(
                "name the cluster that `quorate link describe {0}` shows; if the source has been recovered, accept its new ID \
                 with `quorate link alter {0} --source-cluster-id {id}`",
                old_link.name
            ),
        });
    }
    if let Some(link) = new_link
        && !copies_from(link, &clusters.standby)
    {
        return Err(Obstacle {
            why: format!(
                "the source already has a link {}, which copies from another cluster",
                link.name
            ),
            hint: "choose another name for the opposite link with --name".to_owned(),
        });
    }
    if let Some(topics) = names(old_link.mirrors.iter().filter(|mirror| is_closed(mirror))) {
        return Err(Obstacle {
            why: format!(
                "an unfinished reversal in the other direction has closed {} here",
                name_topics(&topics)
            ),
            hint: "finish it first, by running the command with the two clusters swapped"
                .to_owned(),
        });
    }
    Ok(())
}

/// Finds the source's topic for each topic of the old link that still has to be reversed.
fn pair_topics<'a>(
    clusters: &'a Clusters,
    old_link: &'a v1::LinkDescription,
    new_link: Option<&'a v1::LinkDescription>,
) -> Result<Vec<TopicPair<'a>>, Obstacle> {
    let source_topics: BTreeMap<_, _> = clusters
        .source_topics
        .iter()
        .map(|topic| (&topic.name, topic))
        .collect();
    let new_mirrors = new_link.into_iter().flat_map(|link| &link.mirrors);
    let new_mirrors: BTreeMap<_, _> = new_mirrors.map(|mirror| (&mirror.name, mirror)).collect();

    let mut pairs = Vec::new();
    for standby in &old_link.mirrors {
        let name = &standby.name;
        let source = source_topics.get(name).copied();
        let new_mirror = new_mirrors.get(name).copied();
        if is_copying(standby)
            && source.is_none_or(|source| source.topic_id != standby.source_topic_id)
        {
            return Err(Obstacle {
                why: format!(
                    "the source has deleted the topic from which the mirror {name} was copied"
                ),
                hint: format!(
                    "delete the mirror, or keep it with `quorate link promote {} {name} --force`",
                    old_link.name
                ),
            });
        }

        // The new link copies a topic that the source lacks from its beginning.
        if let Some(source) = source
            && !new_mirror.is_some_and(is_copying)
        {
            let closed = new_mirror.filter(|mirror| is_closed(mirror));
            pairs.push(TopicPair {
                standby,
                source,
                closed,
            });
        }
    }
    Ok(pairs)
}

/// Refuses to close topics whose mirrors cannot be promoted, because neither cluster would then accept writes.
fn check_mirrors<'a>(
    link: &v1::LinkDescription,
    mirrors: impl Iterator<Item = &'a v1::MirrorDescription>,
) -> Result<(), Obstacle> {
    for mirror in mirrors.filter(|mirror| is_copying(mirror)) {
        let name = &mirror.name;
        let failure = mirror
            .partitions
            .iter()
            .find_map(|partition| partition.failure.as_ref());
        let skipped = link.skipped_topics.iter().find(|topic| topic.name == *name);
        if let Some(reason) = failure.or(skipped.map(|topic| &topic.reason)) {
            return Err(Obstacle {
                why: format!("the mirror {name} does not follow the source: {reason}"),
                hint: format!(
                    "fix what `quorate link describe {}` shows, and repeat the command",
                    link.name
                ),
            });
        }
    }
    Ok(())
}

/// The settings of the new link. Those of its mirrors are left to the source, which may have other nodes and storage.
fn opposite_settings(
    old_link: &v1::LinkDescription,
    standby: &v1::DescribeLinksResponse,
) -> v1::LinkSettings {
    let settings = old_link.settings.clone().unwrap_or_default();
    v1::LinkSettings {
        bootstrap: standby.kafka_addresses.clone(),
        source_cluster_id: standby.kafka_cluster_id.clone(),
        topics: settings.topics,
        exclude: settings.exclude,
        groups: settings.groups,
        max_rate: settings.max_rate,
        registry: None,
        ..v1::LinkSettings::default()
    }
}
