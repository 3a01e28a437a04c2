//! Decides what needs attention in the facts that `quorate link check` has read.

use std::collections::BTreeMap;

use quorate_auth::{Acl, Permission, Principal, Security};
use quorate_config::{MAX_BATCH_BYTES, TopicSetting, TopicSettings};
use quorate_metadata::{COPIED_SETTINGS, MAX_TOPIC_PARTITIONS, MetadataImage};
use quorate_types::words::with_commas;
use quorate_types::{LinkName, TopicName};

use crate::acls::AclPlan;
use crate::check::report::CheckReport;
use crate::check::report::CheckSeverity::{Blocker, Note, Warning};
use crate::coordinator::topics::copied_settings;
use crate::source::{
    GroupDefect, SourceError, SourceErrorKind, SourceFeatures, SourceResult, SourceTopic,
};
use crate::source_acl::RejectedAcl;
use crate::text::printable;

const EXCLUDE: &str = "fix this at the source, or leave the topics out with --exclude";
const PLUGIN: &str = "Java plugins cannot be loaded here; check whether your clients depend on it";

/// A broker setting that turns on something that this cluster lacks.
struct BrokerFeature {
    setting: &'static str,
    /// Whether a value turns it on. The value is empty if the broker hides it.
    is_used: fn(&str) -> bool,
    summary: &'static str,
    remedy: &'static str,
}

const BROKER_FEATURES: [BrokerFeature; 11] = [
    BrokerFeature {
        setting: "sasl.enabled.mechanisms",
        is_used: |value| value.contains("GSSAPI"),
        summary: "the source offers Kerberos (GSSAPI), which is not supported",
        remedy: "give its clients passwords, certificates or tokens",
    },
    BrokerFeature {
        setting: "delegation.token.secret.key",
        is_used: |_| true,
        summary: "the source issues delegation tokens, which are not supported",
        remedy: "give their holders passwords, certificates or OAuth tokens",
    },
    BrokerFeature {
        setting: "transaction.two.phase.commit.enable",
        is_used: |value| value == "true",
        summary: "the source allows two-phase commit (KIP-939), which is not supported",
        remedy: "turn it off in the producers before they move",
    },
    BrokerFeature {
        setting: "ssl.principal.mapping.rules",
        is_used: |value| value != "DEFAULT",
        summary: "the source maps certificates to principals with ssl.principal.mapping.rules",
        remedy: "here, an ACL must name a certificate's subject or its common name; check that yours do",
    },
    BrokerFeature {
        setting: "super.users",
        is_used: |_| true,
        summary: "the source has super users, whose permissions are not in its ACLs",
        remedy: "create those that clients use with `quorate user create --super`, or give them ACLs",
    },
    BrokerFeature {
        setting: "allow.everyone.if.no.acl.found",
        is_used: |value| value != "false",
        summary: "the source sets allow.everyone.if.no.acl.found, but here a resource without ACLs is closed",
        remedy: "if it is true, add ACLs for the clients that rely on it",
    },
    BrokerFeature {
        setting: "authorizer.class.name",
        is_used: |value| !(value.is_empty() || is_part_of_kafka(value)),
        summary: "the source has a custom authorizer, whose rules may not be ACLs",
        remedy: "express its rules as ACLs",
    },
    BrokerFeature {
        setting: "principal.builder.class",
        is_used: |value| !is_part_of_kafka(value),
        summary: "the source has a custom principal builder",
        remedy: PLUGIN,
    },
    BrokerFeature {
        setting: "create.topic.policy.class.name",
        is_used: |_| true,
        summary: "the source has a policy for creating topics",
        remedy: PLUGIN,
    },
    BrokerFeature {
        setting: "alter.config.policy.class.name",
        is_used: |_| true,
        summary: "the source has a policy for changing settings",
        remedy: PLUGIN,
    },
    BrokerFeature {
        setting: "client.quota.callback.class",
        is_used: |_| true,
        summary: "the source computes quotas with a plugin",
        remedy: PLUGIN,
    },
];

fn is_part_of_kafka(class: &str) -> bool {
    class.starts_with("org.apache.kafka.") || class.starts_with("kafka.")
}

impl CheckReport {
    /// Reports that `what`, which only the check needs, could not be read.
    pub(super) fn add_unchecked(&mut self, what: &str, error: &SourceError) {
        self.add(
            Warning,
            &format!("{what} could not be checked: {error}"),
            "fix this and run the check again, or check them by hand",
        );
    }

    /// Reports that a request that the link needs has failed for a topic or a group.
    pub(super) fn add_unreadable(
        &mut self,
        subject: impl ToString,
        what: &str,
        error: &SourceError,
    ) {
        let summary = format!("{what} cannot be read: {error}");
        if error.kind.needs_operator() {
            self.add_about(
                subject,
                Blocker,
                &summary,
                "fix this at the source, or leave them out of the link",
            );
        } else {
            self.add_about(
                subject,
                Warning,
                &summary,
                "this may be temporary; run the check again",
            );
        }
    }

    pub(super) fn check_features(&mut self, features: SourceFeatures) {
        if !features.has_stable_offsets {
            let summary = "the source does not reveal offsets in open transactions (KIP-447)";
            let remedy = "after stopping a transactional application, wait for its transaction timeout before `quorate link sync`";
            self.add(Warning, summary, remedy);
        }
    }

    pub(super) fn check_broker_settings(&mut self, overrides: &BTreeMap<String, String>) {
        for feature in &BROKER_FEATURES {
            // A setting can have the prefix of a listener.
            let mut values = overrides
                .iter()
                .filter(|(key, _)| key.ends_with(feature.setting));
            if values.any(|(_, value)| (feature.is_used)(value)) {
                self.add(Warning, feature.summary, feature.remedy);
            }
        }
    }

    /// Checks that the selected topics can be created in `image`, and that the source can be watched as LK-9 requires.
    pub(super) fn check_topics(
        &mut self,
        topics: &[(&TopicName, &SourceTopic)],
        features: SourceFeatures,
        link: &LinkName,
        image: &MetadataImage,
    ) {
        let mut partitions_after = image.partitions().len() as u64;
        for (name, topic) in topics {
            match image
                .topic_by_name(name)
                .map(|local| image.links().mirror(local.id))
            {
                None => partitions_after += topic.partitions.len() as u64,
                Some(Some(mirror)) if mirror.link == *link => {}
                Some(_) => {
                    let summary =
                        "topics already exist in this cluster, and a link never adopts one";
                    self.add_about(
                        name,
                        Blocker,
                        summary,
                        "delete them here, or leave them out with --exclude",
                    );
                }
            }

            if topic.partitions.len() > MAX_TOPIC_PARTITIONS as usize {
                let summary = format!(
                    "topics have more than {} partitions",
                    with_commas(MAX_TOPIC_PARTITIONS.into())
                );
                self.add_about(name, Blocker, &summary, "leave them out with --exclude");
            }
            if topic.id.is_none() || !features.fetches_by_id {
                let summary = "topics cannot be fetched by ID (KIP-516), so the link may not notice if one is recreated";
                self.add_about(
                    name,
                    Warning,
                    summary,
                    "do not delete them at the source while the link exists",
                );
            }
            if topic
                .partitions
                .iter()
                .any(|leader| leader.broker.is_some() && leader.epoch.is_none())
            {
                let summary =
                    "topics have no leader epochs, so the link may not notice if one is truncated";
                self.add_about(
                    name,
                    Warning,
                    summary,
                    "do not allow unclean elections at the source while the link exists",
                );
            }
        }

        let limit = image.settings().max_partitions;
        if partitions_after > limit {
            let summary = format!(
                "this cluster would have {} partitions, but its limit is {}",
                with_commas(partitions_after),
                with_commas(limit)
            );
            self.add(
                Blocker,
                &summary,
                "raise it with `quorate cluster set max-partitions=N`, or copy fewer topics",
            );
        }
    }

    /// Checks the effective values of the settings that a link copies (LK-12).
    pub(super) fn check_copied_settings(
        &mut self,
        topic: &TopicName,
        settings: BTreeMap<String, String>,
    ) {
        let max_bytes = settings
            .get("max.message.bytes")
            .and_then(|value| value.parse::<u64>().ok());
        if max_bytes > Some(MAX_BATCH_BYTES.into()) {
            let summary = format!(
                "topics allow batches above {} MiB, which cannot be copied",
                MAX_BATCH_BYTES >> 20
            );
            self.add_about(
                topic,
                Warning,
                &summary,
                "a partition that contains one will fail; check that none does",
            );
        }

        let reason = match copied_settings(settings).map(|settings| TopicSettings::parse(&settings))
        {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(error) => error.message,
        };
        self.add_about(
            topic,
            Blocker,
            &format!("topics have a setting that is rejected here: {reason}"),
            EXCLUDE,
        );
    }

    /// Checks the other settings that a topic has a value of its own for.
    pub(super) fn check_overrides(
        &mut self,
        topic: &TopicName,
        overrides: &BTreeMap<String, String>,
    ) {
        for (key, value) in overrides {
            if COPIED_SETTINGS.contains(&key.as_str()) {
                continue;
            }

            let config = BTreeMap::from([(key.clone(), value.clone())]);
            let Some(setting) = TopicSetting::find(key) else {
                let summary = format!("topics set {key}, which does not exist here");
                self.add_about(
                    topic,
                    Warning,
                    &summary,
                    "remove it from the tools that create or change these topics",
                );
                continue;
            };
            if let Err(error) =
                TopicSettings::normalize(config).and_then(|config| TopicSettings::parse(&config))
            {
                let summary = format!(
                    "topics have a setting that is not copied, and would be rejected: {error}"
                );
                self.add_about(
                    topic,
                    Warning,
                    &summary,
                    "change it in the tools that create or change these topics",
                );
            } else if let Some(reason) = setting.help.strip_prefix("Has no effect: ") {
                self.add_about(
                    topic,
                    Note,
                    &format!("topics set {key}, which has no effect here: {reason}"),
                    "",
                );
            } else {
                let summary = format!("topics set {key}, which is not copied");
                self.add_about(
                    topic,
                    Note,
                    &summary,
                    "set it on the mirrors if you need it",
                );
            }
        }
    }

    /// Checks the first bytes of a topic's log.
    pub(super) fn check_format(&mut self, topic: &TopicName, magic: Option<u8>) {
        if matches!(magic, Some(0 | 1)) {
            let summary =
                "topics begin with records in message format 0 or 1, which cannot be copied";
            let remedy = "wait until those records expire, delete them with kafka-delete-records.sh, or use --exclude";
            self.add_about(topic, Blocker, summary, remedy);
        }
    }

    pub(super) fn check_group(&mut self, id: &str, defect: GroupDefect) {
        match defect {
            GroupDefect::StreamsProtocol => {
                let summary =
                    "groups use the protocol for Kafka Streams (KIP-1071), which is not supported";
                self.add_about(
                    id,
                    Warning,
                    summary,
                    "set group.protocol=classic when the applications move",
                );
            }
            GroupDefect::InvalidId => {
                let summary = "groups have an ID that is empty, too long or has control characters, and are not copied";
                self.add_about(
                    id,
                    Blocker,
                    summary,
                    "give them other IDs, or narrow --groups",
                );
            }
        }
    }

    pub(super) fn check_group_count(&mut self, max_groups: u64) {
        if u64::from(self.groups) > max_groups {
            let summary = format!(
                "more groups match than this cluster's limit of {}",
                with_commas(max_groups)
            );
            self.add(
                Blocker,
                &summary,
                "raise the node setting max-groups, or narrow --groups",
            );
        }
    }

    pub(super) fn check_security(
        &mut self,
        acls: SourceResult<Vec<Result<Acl, RejectedAcl>>>,
        users: Vec<Principal>,
        security: &Security,
    ) {
        let acls = acls.unwrap_or_else(|error| {
            if error.kind != SourceErrorKind::Unsupported {
                self.add_unchecked("the ACLs", &error);
            }
            Vec::new()
        });
        let plan = AclPlan::new(acls, users, security);

        for rejected in &plan.rejected {
            let subject = format!("{} ({})", rejected.acl, rejected.reason);
            if rejected.is_denial {
                let summary = "ACLs that deny access are rejected here, so `quorate link acls` will copy none";
                self.add_about(
                    subject,
                    Blocker,
                    summary,
                    "correct or delete them at the source",
                );
            } else {
                let summary = "ACLs that allow access are rejected here, and will be left out";
                self.add_about(
                    subject,
                    Warning,
                    summary,
                    "replace those that your clients need",
                );
            }
        }
        for acl in plan
            .missing
            .iter()
            .filter(|acl| acl.permission == Permission::Allow)
        {
            if let Err(error) = acl.check_can_match() {
                let subject = format!(
                    "{} ({})",
                    printable(&acl.to_string()),
                    printable(&error.message)
                );
                self.add_about(
                    subject,
                    Warning,
                    "ACLs will not match any request here",
                    "replace those that your clients need",
                );
            }
        }
        for user in &plan.users {
            let summary = "users do not exist in this cluster, and passwords cannot be copied";
            let remedy = "create those that log in with a password with `quorate user create`";
            self.add_about(printable(user.as_str()), Warning, summary, remedy);
        }
        if !plan.missing.is_empty() {
            let summary =
                "the source has ACLs that this cluster lacks, which a link does not copy by itself";
            self.add(
                Note,
                summary,
                "run `quorate link acls` after creating the link",
            );
        }
    }
}
