//! Defines, parses and validates the settings of nodes, topics, groups and the cluster.
//!
//! Every setting has a unit and a range. The error for an unknown name or an invalid value says where it was set.

mod address;
mod cluster;
mod derived;
mod fields;
mod group;
mod kafka_listener;
mod kafka_names;
mod key;
mod keys;
mod layers;
mod node;
mod other_settings;
mod store_location;
mod throttles;
mod topic;
mod topic_setting;

pub use cluster::{BalanceMode, ClusterSettings};
pub use fields::{CleanupPolicy, ConsoleMode, Millionths, ValidationSubject};
pub use group::values::{BackoffMode, QueueStart};
pub use group::{
    GROUP_SETTINGS, GroupDefault, GroupSetting, GroupSettings, MemberTimeouts, NodeGroupSettings,
};
pub use kafka_listener::KafkaListener;
pub use key::{SettingDefinition, SettingKind, SettingValue};
pub use keys::{KEYS, MAX_GROUP_BYTES, NodeSettings};
pub use layers::{ConfigError, Layers, Resolved};
pub use node::{
    COMMIT_BYTES, INTERNAL_CONNECTIONS, LINK_RESPONSE_BYTES, MIN_WINDOW_BYTES, OTHER_REQUEST_BYTES,
};
pub use other_settings::ACCEPTS_DEAD_LETTERS;
pub use throttles::Throttle;
pub use topic::defaults::{EffectiveSetting, REMOTE_STORAGE, SettingSource, TopicDefaults};
pub use topic::{MAX_BATCH_BYTES, Retention, TOPIC_SETTINGS, TopicSettings, convert_units};
pub use topic_setting::{InvalidSetting, TopicSetting, TopicValue, list_items};
