//! The options of a `Subscribe` call.

use std::time::Duration;

use quorate_gateway::{Caller, ReadOptions, Start};
use quorate_proto::v1;
use quorate_wire::ErrorInfo;

use super::credit::Credit;
use crate::consumer::starts::start_from_proto;
use crate::convert::records::response_limit;
use crate::convert::status::invalid_request;
use crate::groups::heartbeat::check_profile;

/// The validated `join` message of a call.
pub(super) struct SubscribeOptions {
    pub(super) group: String,
    pub(super) profile: v1::MemberProfile,
    /// The start position for partitions without a committed offset.
    pub(super) start: Start,
    pub(super) auto_commit: bool,
    /// The call ends if the client takes longer than this to return credit or release partitions.
    pub(super) rebalance_timeout: Duration,
    pub(super) reads: ReadOptions,
}

impl SubscribeOptions {
    pub(super) fn parse(
        join: v1::subscribe_request::Join,
        caller: &Caller,
    ) -> Result<(Self, Credit), ErrorInfo> {
        quorate_wire::group_id_from_proto(&join.group)?;
        let requested_profile = join.profile.ok_or_else(|| {
            invalid_request("join requires a profile that lists the topics to read")
        })?;
        if requested_profile.is_worker {
            return Err(invalid_request(
                "a worker of a queue must call Work instead of Subscribe",
            ));
        }
        let profile = check_profile(
            caller.groups().timing(),
            &requested_profile,
            &caller.login().host.to_string(),
        )?;

        let position = v1::Position::try_from(join.start);
        let start = position.map_err(|_| invalid_request("start is not a valid position"))?;
        let credit = Credit::new(join.credit_bytes);
        let credit =
            credit.ok_or_else(|| invalid_request("credit_bytes must be at most 64 MiB"))?;

        let options = Self {
            group: join.group,
            profile: requested_profile,
            start: start_from_proto(start),
            auto_commit: join.auto_commit,
            rebalance_timeout: Duration::from_millis(profile.rebalance_timeout_ms.into()),
            reads: ReadOptions {
                isolation: quorate_wire::isolation_from_proto(join.isolation)
                    .map_err(invalid_request)?,
                max_fetch_bytes: join.max_bytes,
                response_limit: response_limit(join.receive_limit_bytes),
                ..ReadOptions::default()
            },
        };
        Ok((options, credit))
    }

    pub(super) fn is_static(&self) -> bool {
        self.profile.instance_id.is_some()
    }

    /// Returns how the member leaves if the call ends without a `leave` message. A static member may come back.
    pub(super) fn implicit_leave(&self) -> v1::Leave {
        if self.is_static() {
            v1::Leave::Temporary
        } else {
            v1::Leave::Permanent
        }
    }
}
