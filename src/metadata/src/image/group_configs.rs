//! The settings of groups (G10). They are stored by name and apart from the groups, because they may be set before a
//! group exists, and must outlast its expiration or deletion.

use std::collections::BTreeMap;
use std::sync::Arc;

use imbl::OrdMap;
use quorate_auth::{AclIdentity, Tenant};
use quorate_config::GroupSettings;
use quorate_types::GroupId;
use serde::{Deserialize, Serialize};

use crate::limits::ledger::{Ledger, is_privileged};
use crate::limits::stored_size::group_config_bytes;

/// The settings of one group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct GroupConfig {
    /// The settings that override the defaults, by their Kafka names. Never empty.
    pub(crate) values: BTreeMap<String, String>,
    /// The parsed form of `values`.
    pub(crate) settings: GroupSettings,
    /// The tenant that is charged for the settings (SEC-36).
    pub(crate) tenant: Tenant,
    /// The user whose ACLs apply to the dead letters (Q10). `None` if there is no dead-letter topic, or if ACLs did not
    /// restrict that user.
    pub(crate) dead_letter_user: Option<AclIdentity>,
}

impl GroupConfig {
    /// The size in a snapshot if the settings belong to `tenant`.
    pub(crate) fn bytes(&self, group: &GroupId, tenant: &Tenant) -> u64 {
        group_config_bytes(group, tenant, &self.values, self.dead_letter_user.as_ref())
    }
}

/// The settings of all groups that have any, and how many names and bytes each tenant uses for them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct GroupConfigs {
    pub(crate) by_group: OrdMap<GroupId, Arc<GroupConfig>>,
    pub(crate) counts: Ledger,
    pub(crate) bytes: Ledger,
}

/// The settings of one group in a snapshot. The names of the fields are part of the format.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct StoredGroupConfig {
    group: GroupId,
    #[serde(default, skip_serializing_if = "is_privileged")]
    tenant: Tenant,
    config: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    dead_letter_user: Option<AclIdentity>,
}

impl GroupConfigs {
    pub(crate) fn get(&self, group: &GroupId) -> Option<&GroupConfig> {
        self.by_group.get(group).map(Arc::as_ref)
    }

    /// Replaces or removes the settings of a group, and updates the tenants' usage.
    pub(crate) fn set(&mut self, group: &GroupId, new: Option<GroupConfig>) {
        let new = new.map(Arc::new);
        let old = match &new {
            Some(config) => self.by_group.insert(group.clone(), Arc::clone(config)),
            None => self.by_group.remove(group),
        };

        let bytes = |config: &GroupConfig| config.bytes(group, &config.tenant);
        self.counts.replace(
            old.as_deref().map(|old| (&old.tenant, 1)),
            new.as_deref().map(|new| (&new.tenant, 1)),
        );
        self.bytes.replace(
            old.as_deref().map(|old| (&old.tenant, bytes(old))),
            new.as_deref().map(|new| (&new.tenant, bytes(new))),
        );
    }

    pub(crate) fn to_stored(&self) -> Vec<StoredGroupConfig> {
        let configs = self.by_group.iter();
        let configs = configs.map(|(group, config)| StoredGroupConfig {
            group: group.clone(),
            tenant: config.tenant.clone(),
            config: config.values.clone(),
            dead_letter_user: config.dead_letter_user.clone(),
        });
        configs.collect()
    }

    pub(crate) fn from_stored(stored: Vec<StoredGroupConfig>) -> Self {
        let mut configs = Self::default();
        for entry in stored {
            let config = GroupConfig {
                // Parsing cannot fail, because settings are validated before they enter the image.
                settings: GroupSettings::parse(&entry.config).unwrap_or_default(),
                values: entry.config,
                tenant: entry.tenant,
                dead_letter_user: entry.dead_letter_user,
            };
            configs.set(&entry.group, Some(config));
        }
        configs
    }
}
