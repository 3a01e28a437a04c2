//! `quorate link reverse`: switches the roles of two Quorate clusters (LK-17). [`plan`] decides each step, and this module
//! takes it.

mod plan;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_client::{Client, ClientError, Detail, Method, RegistryClient, RegistryError};
use quorate_proto::v1;
use quorate_types::{Endpoint, ErrorCode, RegistryMode};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::client::{client, client_failure};
use crate::commands::link::args::ReverseArgs;
use crate::commands::link::reverse::plan::{
    Clusters, Conflict, Difference, ReversalProgress, Step, find_link, next_step,
};
use crate::commands::link::shared::{
    deleted_keys_warning, group_obstacle, group_problems, is_copying, name_all, name_topics,
    offsets, print_paragraphs, section, skipped_topics,
};
use crate::commands::link::to_json;
use crate::commands::schema::import::set_mode;
use crate::failure::{Failure, Outcome};
use crate::global_args::{Global, OutputFormat};
use crate::named_clusters;
use crate::output;
use crate::output::confirm::confirm_change;

/// The time between two looks at the clusters while they show the same step.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The time before a step that has failed is taken again.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// The longest wait for the new link, which may have to copy whole topics.
const FIRST_ROUND_MS: u32 = 5_000;
const GROUPS_PER_REQUEST: usize = 1_000;
/// The soft-deleted subject that a finished import leaves in a registry (LK-18).
const IMPORT_MARKER: &str = "_quorate-skipped-ids";
const UNCOPIED_SCHEMAS: &str =
    "this cluster has imported schemas, but none would be copied in the new direction";

/// One run of the command.
struct Reversal<'a> {
    args: &'a ReverseArgs,
    output: OutputFormat,
    standby: &'a Client,
    source: Client,
    /// The flags with which another command reaches the source.
    source_flags: String,
    progress: ReversalProgress,
    /// The groups that both clusters have, and that have members at the source.
    active_groups: Vec<String>,
    /// The source's topics that the old link could not copy. They stay writable there.
    skipped_topics: Vec<v1::SkippedTopic>,
    /// What the operator must know when the command ends.
    remarks: Vec<Option<String>>,
}

/// Why a step has failed.
struct StepFailure {
    failure: Failure,
    /// Whether the cause may be a failover, which must not leave the topics closed.
    is_transient: bool,
}

/// Returns the common options for the cluster that `--source-cluster` names, and the flags that select it.
fn source_options(global: &Global, cluster: &str) -> Result<(Global, String), Failure> {
    let mut options = global.clone();
    if !cluster.contains(':') {
        // The flags --tls-dir and --user belong to the standby.
        options.login = None;
        options.tls_dir = std::env::var("QUORATE_TLS_DIR").ok();
        named_clusters::select(&mut options, "--source-cluster", cluster)?;
        return Ok((options, format!("--cluster {cluster}")));
    }

    let nodes: Result<Vec<Endpoint>, _> = cluster.split(',').map(str::parse).collect();
    options.bootstrap = nodes
        .map_err(|error| Failure::usage(format!("cannot use --source-cluster {cluster}"), error))?;
    let tls_flag = options
        .tls_dir()
        .map(|path| format!(" --tls-dir {}", path.display()));
    Ok((
        options,
        format!("--bootstrap {cluster}{}", tls_flag.unwrap_or_default()),
    ))
}

pub(super) async fn run(global: &Global, standby: &Client, args: ReverseArgs) -> Outcome {
    let (source_options, source_flags) = source_options(global, &args.source_cluster)?;
    let mut reversal = Reversal {
        args: &args,
        output: global.output,
        standby,
        source: client(&source_options)?,
        source_flags,
        progress: ReversalProgress {
            old_link: args.link.name.to_string(),
            new_link: args
                .new_name
                .as_ref()
                .unwrap_or(&args.link.name)
                .to_string(),
            ..ReversalProgress::default()
        },
        active_groups: Vec::new(),
        skipped_topics: Vec::new(),
        remarks: Vec::new(),
    };

    let clusters = reversal.observe().await.map_err(|error| error.failure)?;
    let first_step = reversal.plan(&clusters)?;
    if first_step == Step::Done {
        output::notice("nothing to do: the link already copies from this cluster");
    } else {
        reversal.require_registry(&clusters).await?;
        reversal.confirm(&clusters).await?;
    }

    let result = reversal.take_steps(clusters).await;
    if result.is_err() {
        reversal.warn_of_closed_topics().await;
    }

    let conflicts = result?;
    if conflicts.is_empty() {
        reversal.wait_for_new_link().await;
    }
    reversal.report(&conflicts)
}

impl Reversal<'_> {
    fn headline(&self) -> String {
        format!("cannot reverse link {}", self.progress.old_link)
    }

    /// Returns the conversion of an error in a call that was to do `action`.
    fn failure(&self, action: &str) -> impl Fn(ClientError) -> StepFailure + use<> {
        let what = format!("{}: could not {action}", self.headline());
        move |error| StepFailure {
            failure: client_failure(&what, &error),
            // That code also stands for a wrong password.
            is_transient: error.is_retriable()
                && error.code() != Some(ErrorCode::BrokerNotAvailable),
        }
    }

    async fn observe(&self) -> Result<Clusters, StepFailure> {
        let standby = self.standby.describe_links(None, Detail::Full).await;
        let standby = standby.map_err(self.failure("read this cluster's links"))?;
        let source = self.source.describe_links(None, Detail::Full).await;
        let source = source.map_err(self.failure("read the links of --source-cluster"))?;
        let source_topics = self.source.list_topics().await;
        let source_topics = source_topics.map_err(self.failure("list the source's topics"))?;
        Ok(Clusters {
            standby,
            source,
            source_topics,
        })
    }

    fn plan(&self, clusters: &Clusters) -> Result<Step, Failure> {
        next_step(clusters, &self.progress)
            .map_err(|obstacle| Failure::new(self.headline(), obstacle.why).hint(obstacle.hint))
    }

    /// Warns of groups whose settings differ between the clusters, because a link does not copy those.
    async fn warn_of_group_settings(&self) {
        let Ok(source_groups) = self.source.list_group_settings().await else {
            return;
        };
        let Ok(standby_groups) = self.standby.list_group_settings().await else {
            return;
        };

        let mut names: Vec<&str> = source_groups
            .iter()
            .chain(&standby_groups)
            .filter(|group| !source_groups.contains(group) || !standby_groups.contains(group))
            .map(|group| group.group.as_str())
            .collect();
        names.sort_unstable();
        names.dedup();

        if !names.is_empty() {
            output::notice(format!(
                "warning: the clusters have different settings for {}, such as key order or dead letters, and a link does not \
                 copy them. Compare `quorate group settings` here and with `{}`, and make them equal with `quorate group alter`.",
                name_all("group", &names),
                self.source_flags,
            ));
        }
    }

    async fn confirm(&self, clusters: &Clusters) -> Outcome {
        let name = &self.progress.old_link;
        let mirrors = find_link(&clusters.standby, name)
            .into_iter()
            .flat_map(|link| &link.mirrors);
        if let Some(warning) = deleted_keys_warning(mirrors.filter(|mirror| is_copying(mirror))) {
            output::notice(warning);
        }

        self.warn_of_uncopied_schemas(clusters);
        self.warn_of_group_settings().await;

        let source = &self.args.source_cluster;
        let question = format!(
            "Reverse link {name}? Its topics become read-only in {source}, and writable here."
        );
        confirm_change(&question, self.args.yes)
    }

    /// Takes steps until none is left, and returns the conflicts that keep the reversal from finishing.
    async fn take_steps(&mut self, mut clusters: Clusters) -> Result<Vec<Conflict>, Failure> {
        let mut previous_step = None;
        let mut is_taken = false;
        let mut deadline = Instant::now();
        loop {
            if let Some(link) = find_link(&clusters.standby, &self.progress.old_link) {
                self.skipped_topics.clone_from(&link.skipped_topics);
            }
            let step = self.plan(&clusters)?;
            if let Step::ReportConflicts(conflicts) = step {
                return Ok(conflicts);
            }
            if previous_step.as_ref() != Some(&step) {
                is_taken = false;
                deadline = Instant::now() + self.args.timeout.duration;
            }

            if is_taken {
                // The step is a wait, or a node does not show its result yet.
                if Instant::now() >= deadline {
                    return Err(self.timed_out(&step));
                }
                sleep(POLL_INTERVAL).await;
            } else {
                match self.take_step(&step).await {
                    Ok(()) if matches!(step, Step::DeleteLink | Step::Done) => {
                        return Ok(Vec::new());
                    }
                    Ok(()) => is_taken = true,
                    Err(error) if error.is_transient && Instant::now() < deadline => {
                        sleep(RETRY_INTERVAL).await
                    }
                    Err(error) => return Err(error.failure),
                }
            }

            previous_step = Some(step);
            clusters = self.observe().await.map_err(|error| error.failure)?;
        }
    }

    fn timed_out(&self, step: &Step) -> Failure {
        let why = match step {
            Step::AwaitClosing(topics) => format!(
                "timed out, because the source has an open transaction or too few in-sync replicas in {}",
                name_topics(topics)
            ),
            Step::AwaitPromotion(topics) => {
                format!(
                    "timed out, because this cluster has too few in-sync replicas in {}",
                    name_topics(topics)
                )
            }
            _ => {
                "timed out, because the clusters do not show the result of the last step".to_owned()
            }
        };
        Failure::new(self.headline(), why)
            .hint("check both clusters with `quorate cluster status`, and repeat the command")
    }

    async fn take_step(&mut self, step: &Step) -> Result<(), StepFailure> {
        let old_link = self.progress.old_link.clone();
        let name = self.progress.new_link.clone();
        let topic_names = |topics: &[v1::ReversedTopic]| {
            name_topics(&topics.iter().map(|topic| &topic.name).collect::<Vec<_>>())
        };

        let message = match step {
            Step::CatchUp => {
                self.catch_up().await?;
                "the mirrors have caught up".to_owned()
            }
            Step::CreateLink(settings) => {
                self.create_link(settings.clone()).await?;
                format!("created link {name} at the source")
            }
            Step::Close(topics) => {
                let request = v1::CloseTopicsRequest {
                    name,
                    topics: topics.clone(),
                };
                let result = self.source.close_topics(&request).await;
                result.map_err(self.failure("close the source's topics"))?;
                format!("closed {} at the source", topic_names(topics))
            }
            Step::Promote(topics) => {
                self.promote(topics).await?;
                format!("promoted {} here", name_topics(topics))
            }
            Step::CheckHandovers => {
                let result = self.standby.check_handovers(&old_link).await;
                self.progress.divergences =
                    Some(result.map_err(self.failure("compare the logs of the two clusters"))?);
                return Ok(());
            }
            Step::Resume(topics) => {
                let request = v1::ResumeTopicsRequest {
                    name,
                    topics: topics.clone(),
                    groups: Vec::new(),
                };
                let result = self.source.resume_topics(&request).await;
                result.map_err(self.failure("turn the source's topics into mirrors"))?;
                format!("the source now mirrors {}", topic_names(topics))
            }
            Step::HandOverGroups => return self.hand_over_groups().await,
            Step::DeleteLink => {
                let result = self.standby.delete_link(&old_link).await;
                result.map_err(self.failure("delete the old link"))?;
                format!("deleted link {old_link} here")
            }
            Step::AwaitClosing(_)
            | Step::AwaitPromotion(_)
            | Step::ReportConflicts(_)
            | Step::Done => return Ok(()),
        };

        // A closed stdout must not end the command halfway.
        output::notice(message);
        Ok(())
    }

    /// Creates the new link. The source's registry has the IDs that this cluster has copied, so its import must be forced. That
    /// also stops registrations there before the promotion copies the last schemas (LK-18).
    async fn create_link(&self, mut settings: v1::LinkSettings) -> Result<(), StepFailure> {
        let name = &self.progress.new_link;
        settings.registry = self.registry_url().map(str::to_owned);

        if settings.registry.is_some() {
            let registry = RegistryClient::for_cluster(&self.source);
            let result = set_mode(&registry, RegistryMode::Import, true).await;
            result.map_err(|failure| StepFailure {
                failure,
                is_transient: false,
            })?;
        }
        let result = self.source.create_link(name, &settings).await;
        result.map_err(self.failure(&format!("create link {name} at the source")))
    }

    fn registry_url(&self) -> Option<&str> {
        self.args.registry.as_deref().filter(|url| *url != "none")
    }

    /// Requires a choice of `--registry` if the old link imports schemas or has done so, unless the new one already does.
    async fn require_registry(&self, clusters: &Clusters) -> Outcome {
        let new_link = find_link(&clusters.source, &self.progress.new_link);
        if self.args.registry.is_some() || new_link.is_some_and(has_registry) {
            return Ok(());
        }

        let hint = "add --registry with the URL of this cluster's client port, or `--registry none` to copy no schemas";
        let old_link = find_link(&clusters.standby, &self.progress.old_link);
        let why = if old_link.is_some_and(has_registry) {
            UNCOPIED_SCHEMAS.to_owned()
        } else {
            match self.has_finished_import().await {
                Ok(false) => return Ok(()),
                Ok(true) => UNCOPIED_SCHEMAS.to_owned(),
                Err(error) => {
                    format!("could not check whether this cluster has imported schemas: {error}")
                }
            }
        };
        Err(Failure::new(self.headline(), why).hint(hint))
    }

    /// A promotion removes the URL from the link, so afterward only the registry shows that it has been imported.
    async fn has_finished_import(&self) -> Result<bool, RegistryError> {
        let registry = RegistryClient::for_cluster(self.standby);
        let subjects = registry
            .request_json(Method::GET, "/subjects?deleted=true", None)
            .await?;
        Ok(subjects
            .as_array()
            .is_some_and(|subjects| subjects.contains(&Value::from(IMPORT_MARKER))))
    }

    /// Warns if this cluster's schemas will not reach the source.
    fn warn_of_uncopied_schemas(&self, clusters: &Clusters) {
        let old_link = find_link(&clusters.standby, &self.progress.old_link);
        let new_link = find_link(&clusters.source, &self.progress.new_link);
        let has_flag = self.registry_url().is_some();

        if (has_flag || old_link.is_some_and(has_registry))
            && !new_link.map_or(has_flag, has_registry)
        {
            output::notice(format!(
                "warning: no schemas will be copied in the new direction. To change that, run `quorate schema import URL --force \
                 {flags}` and `quorate link alter {} --registry URL {flags}` afterward, with this cluster's URL.",
                self.progress.new_link,
                flags = self.source_flags,
            ));
        }
    }

    async fn catch_up(&mut self) -> Result<(), StepFailure> {
        let request = v1::SyncLinkRequest {
            name: self.progress.old_link.clone(),
            timeout_ms: self.args.timeout.millis(),
        };
        let result = self.standby.sync_link(&request).await;
        let round = result.map_err(self.failure("catch up with the source"))?;

        if !round.left_out.is_empty() {
            let why = format!(
                "the link has not caught up in {}",
                name_all("partition", &round.left_out)
            );
            let hint = format!("see `quorate link describe {}`", request.name);
            return Err(StepFailure {
                failure: Failure::new(self.headline(), why).hint(hint),
                is_transient: false,
            });
        }

        if !self.args.ignore_groups {
            self.check_groups(&round.groups).await?;
        }
        self.progress.has_caught_up = true;
        Ok(())
    }

    /// Refuses to switch while a group of the topics that are still copied would not continue where it stopped at the source.
    /// Promoted topics do not count, because their groups are meant to be used here.
    async fn check_groups(&self, groups: &[v1::LinkGroup]) -> Result<(), StepFailure> {
        let clusters = self.observe().await?;
        let topics: BTreeSet<&str> = find_link(&clusters.standby, &self.progress.old_link)
            .into_iter()
            .flat_map(|link| &link.mirrors)
            .filter(|mirror| is_copying(mirror))
            .map(|mirror| mirror.name.as_str())
            .collect();
        if topics.is_empty() {
            return Ok(());
        }

        let mut problems = Vec::new();
        let mut remedies = BTreeSet::new();
        for group in groups {
            let Some(obstacle) = group_obstacle(group) else {
                continue;
            };
            // A group whose offsets cannot be read may have some in these topics.
            let offsets = self.source.committed_offsets(&group.group).await.ok();
            if offsets.is_none_or(|offsets| {
                offsets
                    .iter()
                    .any(|offset| topics.contains(offset.topic.as_str()))
            }) {
                problems.push(format!("{}: {obstacle}", group.group));
                remedies.insert(group_remedy(group.state()));
            }
        }

        let Some(why) = section("these groups are not ready to move", problems) else {
            return Ok(());
        };
        let remedies = Vec::from_iter(remedies).join("; ");
        let hint = format!(
            "{remedies}; if the groups already run here or are not needed, add --ignore-groups"
        );
        Err(StepFailure {
            failure: Failure::new(self.headline(), why).hint(hint),
            is_transient: false,
        })
    }

    async fn promote(&mut self, topics: &[String]) -> Result<(), StepFailure> {
        let request = v1::PromoteLinkRequest {
            name: self.progress.old_link.clone(),
            topics: topics.to_vec(),
            mode: v1::PromotionMode::SourceClosed.into(),
            timeout_ms: self.args.timeout.millis(),
        };
        let result = self.standby.promote_link(&request).await;
        let round = result
            .map_err(self.failure("promote the mirrors"))?
            .sync
            .unwrap_or_default();

        self.progress.divergences = None;
        self.remarks = vec![section(
            "Groups that are not ready to move",
            group_problems(&round.groups),
        )];
        Ok(())
    }

    /// Offers the new link every idle group that both clusters have. The link writes only to those that match its patterns.
    async fn hand_over_groups(&mut self) -> Result<(), StepFailure> {
        let failure = self.failure("hand the source's groups to the new link");
        let standby_groups = self.standby.list_groups().await.map_err(&failure)?;
        let standby_groups: BTreeSet<String> = standby_groups
            .into_iter()
            .map(|group| group.group)
            .collect();

        let mut idle_groups = Vec::new();
        self.active_groups.clear();
        for group in self.source.list_groups().await.map_err(&failure)? {
            match (standby_groups.contains(&group.group), group.members) {
                (true, 0) => idle_groups.push(group.group),
                (true, _) => self.active_groups.push(group.group),
                (false, _) => {}
            }
        }

        for groups in idle_groups.chunks(GROUPS_PER_REQUEST) {
            let request = v1::ResumeTopicsRequest {
                name: self.progress.new_link.clone(),
                topics: Vec::new(),
                groups: groups.to_vec(),
            };
            self.source
                .resume_topics(&request)
                .await
                .map_err(&failure)?;
        }
        self.progress.has_handed_over_groups = true;
        Ok(())
    }

    /// Waits briefly for a round of the new link, because until then its recovery point covers none of the topics.
    async fn wait_for_new_link(&mut self) {
        let request = v1::SyncLinkRequest {
            name: self.progress.new_link.clone(),
            timeout_ms: FIRST_ROUND_MS,
        };
        let result = self.source.sync_link(&request).await;
        if !result.is_ok_and(|round| round.left_out.is_empty()) {
            self.remarks.push(Some(format!(
                "That link has not caught up yet. Follow it with `quorate link describe {} {}`.",
                request.name, self.source_flags
            )));
        }
    }

    /// Says what a failure has left behind: the new link, and topics that accept writes in neither cluster.
    async fn warn_of_closed_topics(&self) {
        let Ok(clusters) = self.observe().await else {
            return output::notice(
                "warning: the reversal may be incomplete; repeat the command when both clusters respond",
            );
        };

        let link = &self.progress.new_link;
        let flags = &self.source_flags;
        let may_have_begun =
            self.progress.has_caught_up || plan::has_opposite_link(&clusters, &self.progress);
        if may_have_begun && self.registry_url().is_some() {
            output::notice(format!(
                "warning: the source's registry may be in the mode IMPORT. If you give up, run `quorate schema import --finish {flags}`."
            ));
        }
        let topics = plan::unwritable_topics(&clusters, &self.progress);
        if !topics.is_empty() {
            // Without the names, the command would also open the topics that this cluster already writes.
            output::notice(format!(
                "warning: neither cluster accepts writes to {}. Repeat the command, or give up and open the source again with \
                 `quorate link promote {link} {} --force {flags}`.",
                name_topics(&topics),
                topics.join(" "),
            ));
        }
        if plan::has_opposite_link(&clusters, &self.progress) {
            output::notice(format!(
                "warning: the source keeps the new link, which would copy back any topic that you delete there. If you give up, \
                 run `quorate link delete {link} {flags}`."
            ));
        }
    }

    fn report(&self, conflicts: &[Conflict]) -> Outcome {
        let topics: BTreeSet<&str> = conflicts
            .iter()
            .map(|conflict| conflict.topic.as_str())
            .collect();
        let topics = Vec::from_iter(topics);

        if self.output == OutputFormat::Json {
            output::json(&json!({
                "link": self.progress.new_link,
                "reversed": conflicts.is_empty(),
                "active_groups": self.active_groups,
                "skipped_topics": Value::from_iter(self.skipped_topics.iter().map(|topic| topic.name.as_str())),
                "conflicts": Value::from_iter(conflicts.iter().map(|conflict| self.conflict_as_json(conflict))),
            }))?;
        } else {
            let summary = match conflicts {
                [] => format!(
                    "This cluster now accepts writes, and link {} in {} copies from it.",
                    self.progress.new_link, self.args.source_cluster
                ),
                _ => self.format_conflicts(conflicts, &topics),
            };
            let active_groups = section("These groups still have members at the source", self.active_groups.clone()).map(|text| {
                text + "\nTheir offsets are no longer copied in either direction. After you have moved such a group, delete it\n\
                        at the source, so that the new link copies it. Members that have died must time out first."
            });
            let skipped = section(
                "Topics that were not reversed",
                skipped_topics(&self.skipped_topics),
            );
            print_paragraphs(
                [Some(summary), active_groups, skipped]
                    .into_iter()
                    .chain(self.remarks.clone()),
            )?;
        }

        if conflicts.is_empty() {
            return Ok(());
        }
        let what = format!(
            "the reversal of link {} is not complete",
            self.progress.old_link
        );
        let why = format!(
            "the clusters have different records in {}",
            name_topics(&topics)
        );
        Err(Failure::new(what, why)
            .hint("save the source's records, delete those topics there, and repeat the command"))
    }

    /// The command that saves the records of a partition that the standby may lack.
    fn save_command(&self, conflict: &Conflict) -> Option<String> {
        let Conflict {
            topic, partition, ..
        } = conflict;
        let start = match &conflict.difference {
            Difference::Uncopied(range) => range.start.to_string(),
            Difference::Unknown(_) => "beginning".to_owned(),
            Difference::AddedPartition => return None,
        };
        Some(format!(
            "quorate consume {topic} -p {partition} --from {start} --exit-at-end -f json {} > {topic}-{partition}.jsonl",
            self.source_flags
        ))
    }

    /// Lists every conflict, because the operator will delete these records.
    fn format_conflicts(&self, conflicts: &[Conflict], topics: &[&str]) -> String {
        let mut lines = vec!["These partitions differ between the clusters:".to_owned()];
        for conflict in conflicts {
            lines.push(format!(
                "  {}-{}: {}",
                conflict.topic,
                conflict.partition,
                reason(&conflict.difference)
            ));
        }

        let commands: Vec<String> = conflicts
            .iter()
            .filter_map(|conflict| self.save_command(conflict))
            .collect();
        if !commands.is_empty() {
            lines.push(format!(
                "\nSave the source's records:\n  {}",
                commands.join("\n  ")
            ));
        }
        lines.push("\nThen delete the source's topics, which the new link copies again from their beginning:".to_owned());
        lines.extend(
            topics
                .iter()
                .map(|topic| format!("  quorate topic delete {topic} {}", self.source_flags)),
        );
        lines.join("\n") + "\n"
    }

    fn conflict_as_json(&self, conflict: &Conflict) -> Value {
        let uncopied = match conflict.difference {
            Difference::Uncopied(range) => Some(to_json::range(range)),
            Difference::AddedPartition | Difference::Unknown(_) => None,
        };
        json!({
            "topic": conflict.topic,
            "partition": conflict.partition,
            "reason": reason(&conflict.difference),
            "uncopied": uncopied,
            "command": self.save_command(conflict),
        })
    }
}

fn has_registry(link: &v1::LinkDescription) -> bool {
    link.settings
        .as_ref()
        .is_some_and(|settings| settings.registry.is_some())
}

/// What the operator can do about a group that is not ready to move.
fn group_remedy(state: v1::LinkGroupState) -> &'static str {
    match state {
        v1::LinkGroupState::UsedHere | v1::LinkGroupState::UsedInBoth => {
            "if a group has been used here but now runs at the source, delete it here with `quorate group delete`, so that \
             the link copies it again"
        }
        _ => {
            "if the cause is temporary, such as an open transaction, repeat the command; if an offset is below the log start, \
             reset it at the source"
        }
    }
}

fn reason(difference: &Difference) -> String {
    match difference {
        Difference::Uncopied(range) => {
            format!("this cluster lacks the source's {}", offsets(*range))
        }
        Difference::AddedPartition => "the source does not have this partition".to_owned(),
        Difference::Unknown(reason) => reason.clone(),
    }
}
