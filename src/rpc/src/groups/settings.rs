//! Lists, describes and changes the settings of groups (G10).

use std::ops::Bound;

use prost::Message;
use quorate_config::GroupSetting;
use quorate_gateway::{Caller, ChangeMode};
use quorate_proto::v1;
use quorate_wire::{ErrorInfo, group_id_from_proto};

use super::pages::Page;

/// Converts effective settings, each with its value and whether the group sets it.
pub(super) fn to_proto(settings: Vec<(&GroupSetting, String, bool)>) -> Vec<v1::GroupSetting> {
    let settings = settings.into_iter();
    let settings = settings.map(|(setting, value, is_set)| v1::GroupSetting {
        name: setting.name.to_owned(),
        value,
        is_set,
    });
    settings.collect()
}

pub(super) async fn describe(
    request: &v1::DescribeGroupSettingsRequest,
    caller: &Caller,
) -> Result<v1::GroupSettings, ErrorInfo> {
    let id = group_id_from_proto(&request.group)?;

    // A client may have changed the settings through another node a moment ago.
    caller.fresh_metadata().await;
    let settings = caller.groups().settings(&id).await?;
    Ok(v1::GroupSettings {
        group: id.to_string(),
        settings: to_proto(settings),
    })
}

pub(super) async fn alter(
    request: v1::AlterGroupSettingsRequest,
    caller: &Caller,
) -> Result<v1::GroupSettings, ErrorInfo> {
    let id = group_id_from_proto(&request.group)?;
    let set = request.set.into_iter().collect();
    let groups = caller.groups();
    groups
        .alter_settings(&id, set, request.unset, ChangeMode::Apply)
        .await?;

    Ok(v1::GroupSettings {
        group: id.to_string(),
        settings: to_proto(groups.visible_settings(&caller.metadata(), &id)),
    })
}

/// Returns one page of the groups that have settings, sorted by name. The first page reflects every change that was
/// committed before the request.
pub(super) async fn list(
    request: &v1::ListGroupSettingsRequest,
    caller: &Caller,
) -> Result<v1::ListGroupSettingsResponse, ErrorInfo> {
    let after = request.after.as_deref().map(group_id_from_proto);
    let from = after.transpose()?.map_or(Bound::Unbounded, Bound::Excluded);

    caller.authorize_list().await?;
    let image = match from {
        Bound::Unbounded => caller.newest_metadata().await,
        _ => caller.metadata(),
    };

    let groups = image.configured_groups(from).filter_map(|id| {
        let mut settings = caller.groups().visible_settings(&image, id);
        settings.retain(|(_, _, is_set)| *is_set);
        (!settings.is_empty()).then(|| v1::GroupSettings {
            group: id.to_string(),
            settings: to_proto(settings),
        })
    });
    let mut page = Page::default();
    let groups = page.take(groups, Message::encoded_len);
    Ok(v1::ListGroupSettingsResponse {
        groups,
        has_more: page.is_full(),
    })
}
