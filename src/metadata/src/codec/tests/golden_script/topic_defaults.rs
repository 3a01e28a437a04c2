//! Defaults for topics, from a request and from the configuration files of the nodes.

use super::Life;
use crate::apply::tests::topic_defaults::defaults;
use crate::{Command, RegisterBroker};

pub(super) fn topic_defaults(life: &mut Life) {
    life.run(defaults(&[("retention.bytes", "1000000")], &[]));
    life.run(defaults(&[("retention.bytes", "many")], &[]));

    // The cluster adopts the first of these defaults at once, the second when all nodes have it, and the third never.
    let file = [
        ("delete.retention.ms", "90000000"),
        ("segment.ms", "60000"),
        ("retention.ms", "1000"),
    ];
    let file = file.map(|(name, value)| (name.to_owned(), value.to_owned()));
    for broker in life.image.brokers().clone().values() {
        let mut incarnation = broker.incarnation;
        incarnation.start += 1;
        life.run(Command::RegisterBroker(RegisterBroker {
            boot: broker.boot,
            max_level: broker.max_level,
            topic_defaults: file.clone().into(),
            shared_settings: [("num-partitions".to_owned(), "1".to_owned())].into(),
            ..RegisterBroker::new(
                broker.node,
                broker.directory,
                incarnation,
                broker.client.clone(),
            )
        }));
    }
}
