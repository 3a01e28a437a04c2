//! Reads and changes the settings of groups (G10). Any node can do that, and the group need not exist.

use std::collections::BTreeMap;

use quorate_auth::{AclIdentity, Operation, Resource};
use quorate_config::{GroupSetting, GroupSettings, InvalidSetting, NodeGroupSettings};
use quorate_macros::boxed;
use quorate_metadata::{AlterGroupSettings, Command, MetadataImage};
use quorate_queue::dead_letter_topic;
use quorate_types::{ErrorCode, GroupId, RequestError};

use crate::admin::{ChangeMode, check_setting_names, invalid_config, propose_or_validate};
use crate::caller::Groups;
use crate::groups::queues::dead_letters::source_operation;

impl<'a> Groups<'a> {
    /// This node's defaults and bounds for the settings of groups.
    pub fn node_settings(self) -> NodeGroupSettings {
        let timing = self.timing();
        let (min, session_timeout, max) = timing.session;
        NodeGroupSettings {
            session_timeout,
            session_timeout_range: min..=max,
            heartbeat_interval: timing.heartbeat_interval,
        }
    }

    /// The effective settings of a group in `image`, as [`GroupSettings::effective`] lists them. Empty if the caller
    /// may not read them.
    pub fn visible_settings(
        self,
        image: &MetadataImage,
        group: &GroupId,
    ) -> Vec<(&'static GroupSetting, String, bool)> {
        let resource = Resource::group(group.as_str());
        if !self.caller.may(Operation::DescribeConfigs, resource) {
            return Vec::new();
        }
        GroupSettings::effective(image.group_config(group), &self.node_settings())
    }

    /// The effective settings of a group in this node's image, as [`GroupSettings::effective`] lists them.
    ///
    /// # Errors
    /// `GROUP_AUTHORIZATION_FAILED` without the DescribeConfigs permission on the group.
    #[boxed('a)]
    pub async fn settings(
        self,
        group: &GroupId,
    ) -> Result<Vec<(&'static GroupSetting, String, bool)>, RequestError> {
        let resource = Resource::group(group.as_str());
        self.caller
            .authorize(Operation::DescribeConfigs, resource)
            .await?;

        let image = self.caller.metadata();
        let config = image.group_config(group);
        Ok(GroupSettings::effective(config, &self.node_settings()))
    }

    /// Sets some settings of a group and resets others to their defaults, then waits briefly for this node's image to
    /// show that. With [`ChangeMode::ValidateOnly`], it only checks that the change would succeed.
    ///
    /// # Errors
    /// `GROUP_AUTHORIZATION_FAILED` without the AlterConfigs permission on the group;
    /// `TOPIC_AUTHORIZATION_FAILED` without the permissions that dead letters need (Q10); `INVALID_CONFIG`;
    /// `INVALID_REQUEST` if there is nothing to alter; `POLICY_VIOLATION` if too many groups have settings;
    /// `REQUEST_TIMED_OUT`, after which the change may still take effect.
    #[boxed('a)]
    pub async fn alter_settings(
        self,
        group: &GroupId,
        set: BTreeMap<String, String>,
        unset: Vec<String>,
        mode: ChangeMode,
    ) -> Result<(), RequestError> {
        let caller = self.caller;
        let operation = Operation::AlterConfigs;
        let resource = Resource::group(group.as_str());
        caller.authorize(operation, resource).await?;
        if set.is_empty() && unset.is_empty() {
            let message = "nothing to alter; specify settings to set or unset";
            return Err(RequestError::invalid(message));
        }
        check_setting_names(set.keys())?;
        check_setting_names(unset.iter())?;

        let alter = AlterGroupSettings {
            group: group.clone(),
            set,
            unset,
            claim: self.timing().claim_of(&caller.tenant()),
            user: (!caller.may_do_everything()).then(|| AclIdentity::from(caller.login())),
        };
        let image = caller.newest_metadata().await;
        let config = self
            .checked_config(&image, &alter)
            .map_err(invalid_config)?;
        self.check_dead_letters(&image, &alter, &config).await?;

        let command = Command::AlterGroupSettings(alter.clone());
        propose_or_validate(caller, operation, resource, command, mode).await?;
        if mode == ChangeMode::ValidateOnly {
            return Ok(());
        }

        let is_applied = |image: &MetadataImage| {
            let current = image.group_config(group);
            let mut keys = alter.set.keys().chain(&alter.unset);
            keys.all(|key| current.get(key) == config.get(key))
        };
        // The change has succeeded even if this node's image lags behind.
        let _lag = self.gateway.wait_for(is_applied).await;
        Ok(())
    }

    /// Checks a change of the dead-letter settings. It refuses settings with which the letters of the queue's current topics
    /// could not be written. The caller's permissions are checked again whenever letters are written (Q10).
    async fn check_dead_letters(
        self,
        image: &MetadataImage,
        alter: &AlterGroupSettings,
        config: &BTreeMap<String, String>,
    ) -> Result<(), RequestError> {
        let settings = GroupSettings::parse(config).map_err(invalid_config)?;
        let (Some(name), true) = (&settings.dead_letter_topic, alter.sets_dead_letters()) else {
            return Ok(());
        };
        self.caller
            .authorize(Operation::Write, Resource::topic(name.as_str()))
            .await?;
        dead_letter_topic(image, name)
            .map_err(|error| RequestError::new(ErrorCode::InvalidConfig, error.to_string()))?;

        let offsets = image.offsets(&alter.group);
        let operation = source_operation(settings.copies_dead_records);
        let topics = self.caller.topics().for_operation(operation);
        let allowed = topics.visible_partitions(image, offsets.keys().copied());
        if allowed.len() < offsets.len() {
            let message = format!(
                "{} may not {operation} every topic of the queue, which these dead-letter settings require",
                self.caller.login().principal
            );
            let error = RequestError::new(ErrorCode::TopicAuthorizationFailed, message);
            self.caller.note_refusal(&error);
            return Err(error);
        }
        Ok(())
    }

    /// Returns the explicit settings of a group after a change. It includes the checks that depend on this node's
    /// settings, which the quorum cannot make.
    fn checked_config(
        self,
        image: &MetadataImage,
        alter: &AlterGroupSettings,
    ) -> Result<BTreeMap<String, String>, InvalidSetting> {
        let old = image.group_config(&alter.group);
        let config = GroupSettings::altered(old, &alter.set, &alter.unset)?;
        GroupSettings::parse(&config)?.check_on(&self.node_settings())?;
        Ok(config)
    }
}
