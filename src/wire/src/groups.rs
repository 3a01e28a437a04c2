//! Validates and converts the fields of consumer group requests.

use std::collections::BTreeSet;

use quorate_proto::v1;
use quorate_types::{Assignor, ErrorCode, GroupId, InstanceId, MemberId, TopicName};

use crate::error::ErrorInfo;

/// The maximum number of topics in a subscription.
pub const SUBSCRIPTION_TOPICS: usize = 1_000;
/// The maximum total size of a subscription's topic names, in bytes. Every node keeps them in memory.
const SUBSCRIPTION_BYTES: usize = 64 << 10;
/// The maximum size of a client id, in bytes.
const CLIENT_ID_BYTES: usize = 249;

fn invalid(message: impl ToString) -> ErrorInfo {
    ErrorInfo::new(ErrorCode::InvalidRequest, message.to_string())
}

/// Reads a group id.
///
/// # Errors
/// `INVALID_GROUP_ID` with the reason.
pub fn group_id_from_proto(name: &str) -> Result<GroupId, ErrorInfo> {
    GroupId::new(name).map_err(|error| ErrorInfo::new(ErrorCode::InvalidGroupId, error.to_string()))
}

/// Reads a member id.
///
/// # Errors
/// `INVALID_REQUEST` with the reason.
pub fn member_id_from_proto(name: &str) -> Result<MemberId, ErrorInfo> {
    MemberId::new(name).map_err(invalid)
}

/// Reads an instance id.
///
/// # Errors
/// `INVALID_REQUEST` with the reason.
pub fn instance_id_from_proto(name: Option<&str>) -> Result<Option<InstanceId>, ErrorInfo> {
    name.map(InstanceId::new).transpose().map_err(invalid)
}

/// Reads a client id, which is the name that an application gives itself.
///
/// # Errors
/// `INVALID_REQUEST` if it is too long or has control characters, because it is shown on terminals.
pub fn client_id_from_proto(name: &str) -> Result<String, ErrorInfo> {
    if name.len() > CLIENT_ID_BYTES {
        let length = name.len();
        let message = format!(
            "client_id can have at most {CLIENT_ID_BYTES} bytes, but this one has {length}"
        );
        return Err(invalid(message));
    }
    if name.chars().any(char::is_control) {
        return Err(invalid("client_id has control characters"));
    }
    Ok(name.to_owned())
}

/// Reads an assignor.
///
/// # Errors
/// `UNSUPPORTED_ASSIGNOR` for an unknown number.
pub fn assignor_from_proto(number: i32) -> Result<Assignor, ErrorInfo> {
    match v1::Assignor::try_from(number) {
        Ok(v1::Assignor::Uniform) => Ok(Assignor::Uniform),
        Ok(v1::Assignor::Range) => Ok(Assignor::Range),
        Err(_) => {
            let message = format!("assignor is {number}, but must be 0 (uniform) or 1 (range)");
            Err(ErrorInfo::new(ErrorCode::UnsupportedAssignor, message))
        }
    }
}

/// Converts an assignor to its protobuf enum value.
pub fn assignor_to_proto(assignor: Assignor) -> v1::Assignor {
    match assignor {
        Assignor::Uniform => v1::Assignor::Uniform,
        Assignor::Range => v1::Assignor::Range,
    }
}

/// Reads the topics of a subscription. The topics do not have to exist.
///
/// # Errors
/// `INVALID_REQUEST` if there are none, more than [`SUBSCRIPTION_TOPICS`], or more than 64 KiB of
/// names; `INVALID_TOPIC` for an invalid name.
pub fn subscription_from_proto(names: &[String]) -> Result<BTreeSet<TopicName>, ErrorInfo> {
    if names.is_empty() {
        return Err(invalid(
            "a subscription needs at least one topic, but there are none",
        ));
    }
    if names.len() > SUBSCRIPTION_TOPICS {
        return Err(invalid(format!(
            "the subscription has {} topics, but may have {SUBSCRIPTION_TOPICS} at most",
            names.len()
        )));
    }

    let bytes: usize = names.iter().map(String::len).sum();
    if bytes > SUBSCRIPTION_BYTES {
        return Err(invalid(format!(
            "the topic names of the subscription take {bytes} bytes, but may take {SUBSCRIPTION_BYTES} at most"
        )));
    }

    names
        .iter()
        .map(|name| TopicName::new(name))
        .collect::<Result<_, _>>()
        .map_err(|error| ErrorInfo::new(ErrorCode::InvalidTopic, error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn illegal_names_have_their_codes() {
        let code = |error: ErrorInfo| error.code;
        assert_eq!(
            group_id_from_proto("").map_err(code),
            Err(ErrorCode::InvalidGroupId)
        );
        assert_eq!(
            member_id_from_proto("a\n").map_err(code),
            Err(ErrorCode::InvalidRequest)
        );
        let long = "x".repeat(250);
        assert_eq!(
            instance_id_from_proto(Some(&long)).map_err(code),
            Err(ErrorCode::InvalidRequest)
        );
        assert_eq!(
            client_id_from_proto(&long).map_err(code),
            Err(ErrorCode::InvalidRequest)
        );
        let control = client_id_from_proto("a\u{1b}[2J").map_err(code);
        assert_eq!(control, Err(ErrorCode::InvalidRequest));
        assert!(client_id_from_proto("").is_ok());
        assert_eq!(
            assignor_from_proto(2).map_err(code),
            Err(ErrorCode::UnsupportedAssignor)
        );
        for known in Assignor::ALL {
            assert_eq!(
                assignor_from_proto(assignor_to_proto(known).into()),
                Ok(known)
            );
        }
    }

    #[test]
    fn a_subscription_has_bounds() {
        let code = |names: &[String]| subscription_from_proto(names).map_err(|error| error.code);
        assert_eq!(code(&[]), Err(ErrorCode::InvalidRequest));
        assert_eq!(code(&["a/b".to_owned()]), Err(ErrorCode::InvalidTopic));
        let names: Vec<String> = (0..=SUBSCRIPTION_TOPICS).map(|n| format!("t{n}")).collect();
        assert_eq!(code(&names), Err(ErrorCode::InvalidRequest));
        assert!(code(&names[1..]).is_ok());
        let long: Vec<String> = (0..300).map(|n| format!("{n:0>249}")).collect();
        assert_eq!(code(&long), Err(ErrorCode::InvalidRequest));
        assert!(code(&long[..200]).is_ok());
    }
}
