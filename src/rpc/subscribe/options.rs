//! The options of a `Subscribe` call.

use std::time::Duration;

use quorate_gateway::Caller;
use quorate_proto::v1;
use quorate_types::Isolation;
use quorate_wire::ErrorInfo;

use super::credit::Credit;
use crate::consume::{max_fetch_bytes, response_limit};
use crate::groups::heartbeat::check_profile;
use crate::starts::Start;
use crate::status::invalid_request;

/// The `join` message of a call, checked.
pub(super) struct SubscribeOptions {
    pub(super) group: String,
    pub(super) profile: v1::MemberProfile,
    /// Where to start in partitions without a committed offset.
    pub(super) start: Start,
    pub(super) isolation: Isolation,
    pub(super) auto_commit: bool,
    /// The call ends when the client has owed an answer for this long.
    pub(super) rebalance_timeout: Duration,
    /// Most bytes of one fetch.
    pub(super) max_fetch_bytes: u32,
    /// Most bytes of records in one response.
    pub(super) response_limit: usize,
}

impl SubscribeOptions {
    pub(super) fn parse(
        join: v1::subscribe_request::Join,
        caller: &Caller,
    ) -> Result<(Self, Credit), ErrorInfo> {
        quorate_wire::group_id(&join.group)?;
        let requested = join.profile.ok_or_else(|| {
            invalid_request("join requires a profile that lists the topics to read")
        })?;
        let profile = check_profile(
            caller.groups().timing(),
            &requested,
            &caller.login().host.to_string(),
        )?;
        let position = v1::Position::try_from(join.start);
        let start = position.map_err(|_| invalid_request("start is not a valid position"))?;
        let granted = Credit::new(join.credit_bytes);
        let credit =
            granted.ok_or_else(|| invalid_request("credit_bytes must be at most 64 MiB"))?;
        let options = Self {
            group: join.group,
            profile: requested,
            start: Start::Position(start),
            isolation: quorate_wire::isolation(join.isolation).map_err(invalid_request)?,
            auto_commit: join.auto_commit,
            rebalance_timeout: Duration::from_millis(profile.rebalance_timeout_ms.into()),
            max_fetch_bytes: max_fetch_bytes(join.max_bytes),
            response_limit: response_limit(join.receive_limit_bytes),
        };
        Ok((options, credit))
    }

    pub(super) fn is_static(&self) -> bool {
        self.profile.instance_id.is_some()
    }

    /// How a member leaves if its client did not say so: a static member may come back.
    pub(super) fn implicit_leave(&self) -> v1::Leave {
        if self.is_static() {
            v1::Leave::ForNow
        } else {
            v1::Leave::ForGood
        }
    }
}
