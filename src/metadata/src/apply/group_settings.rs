//! Changes the settings of groups, within the limits on their number and size (G10, SEC-36).

use std::collections::BTreeMap;

use quorate_config::{GroupSettings, InvalidSetting};
use quorate_types::{ErrorCode, InvalidValue};

use crate::apply::PendingImage;
use crate::apply::marks::describe_settings;
use crate::command::Outcome;
use crate::command::group::AlterGroupSettings;
use crate::event::{EventKind, EventSubject};
use crate::image::group_configs::{GroupConfig, GroupConfigs};
use crate::limits::ledger::{is_privileged, owner_after_use};
use crate::limits::stored_size::MAX_GROUP_CONFIG_BYTES;

impl PendingImage<'_> {
    pub(crate) fn alter_group_settings(&mut self, alter: &AlterGroupSettings) -> Outcome {
        let configs = &self.image.group_configs;
        let old = configs.get(&alter.group);
        let new = match altered_config(old, alter) {
            Ok(new) => new,
            Err(error) => return Outcome::refused(ErrorCode::InvalidConfig, error.to_string()),
        };
        if old.map(|old| (&old.values, &old.dead_letter_user))
            == new.as_ref().map(|new| (&new.values, &new.dead_letter_user))
        {
            return Outcome::Done;
        }
        if let Some(new) = &new
            && let Err(message) = check_limits(configs, alter, new)
        {
            return Outcome::refused(ErrorCode::PolicyViolation, message.to_string());
        }

        self.image.group_configs.set(&alter.group, new);

        let subject = EventSubject::Group(alter.group.clone());
        let kind = EventKind::GroupAltered(describe_settings(&alter.set, &alter.unset).into());
        self.emit(subject, kind, self.request_reason.clone());
        Outcome::Done
    }
}

/// The settings of a group after a change, or `None` if none remains set.
fn altered_config(
    old: Option<&GroupConfig>,
    alter: &AlterGroupSettings,
) -> Result<Option<GroupConfig>, InvalidSetting> {
    let no_values = BTreeMap::new();
    let old_values = old.map_or(&no_values, |old| &old.values);
    let values = GroupSettings::altered(old_values, &alter.set, &alter.unset)?;
    if values.is_empty() {
        return Ok(None);
    }

    let settings = GroupSettings::parse(&values)?;
    let dead_letter_user = if settings.dead_letter_topic.is_none() {
        None
    } else if alter.sets_dead_letters() {
        alter.user.clone()
    } else {
        old.and_then(|old| old.dead_letter_user.clone())
    };

    let client = &alter.claim.tenant;
    Ok(Some(GroupConfig {
        settings,
        values,
        tenant: owner_after_use(old.map_or(client, |old| &old.tenant), client),
        dead_letter_user,
    }))
}

/// Checks that new or changed settings fit into their tenant's share. A super user may exceed that share.
fn check_limits(
    configs: &GroupConfigs,
    alter: &AlterGroupSettings,
    new: &GroupConfig,
) -> Result<(), InvalidValue> {
    const ADVICE: &str = "unset the settings of groups that are no longer used";

    let group = &alter.group;
    let old = configs.get(group);
    let client = &alter.claim.tenant;
    let tenant = if is_privileged(client) {
        client
    } else {
        &new.tenant
    };

    let limit = alter.claim.max_groups;
    if old.is_none() && configs.counts.headroom(tenant, limit) == 0 {
        return Err(format!(
            "too many groups have settings: `max-groups` is {limit}, which leaves no more for {tenant}; {ADVICE}"
        ).into());
    }

    // Measure the old values with the new tenant's name, so that a change of tenant is not treated as growth.
    let old_bytes = old.map_or(0, |old| old.bytes(group, &new.tenant));
    let headroom = configs.bytes.headroom(tenant, MAX_GROUP_CONFIG_BYTES);
    if new.bytes(group, &new.tenant) > old_bytes + headroom {
        return Err(format!(
            "the cluster's metadata has no room for more group settings of {tenant}; {ADVICE}"
        )
        .into());
    }
    Ok(())
}
