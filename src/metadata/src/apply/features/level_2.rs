//! The migration of the image from feature level 1 to level 2.

use crate::apply::PendingImage;

impl PendingImage<'_> {
    /// Applies the rules of level 2 to what level 1 has stored.
    pub(super) fn migrate_to_level_2(&mut self) {
        // A default that keeps more records no longer waits for all nodes (M35), and one may be waiting now.
        self.adopt_configured_defaults();
    }
}

#[cfg(test)]
mod tests {
    use crate::apply::tests::topic_defaults::{FOREVER, WEEK_MS, cluster_of, effective, start};
    use crate::{Command, Outcome};

    #[test]
    fn a_longer_retention_that_has_waited_for_the_other_nodes_is_adopted() {
        let mut cluster = cluster_of(&[&[], &[], &[]]);
        start(&mut cluster, 1, &[FOREVER]);
        assert_eq!(effective(&cluster).retention_ms, WEEK_MS);

        assert_eq!(cluster.run(Command::SetFeature { level: 2 }), Outcome::Done);

        assert_eq!(effective(&cluster).retention_ms, None);
    }

    #[test]
    fn nothing_else_changes() {
        let mut cluster = cluster_of(&[&[FOREVER], &[FOREVER], &[FOREVER]]);
        start(&mut cluster, 1, &[("segment.ms", "5")]);
        let before = cluster.image.clone();

        assert_eq!(cluster.run(Command::SetFeature { level: 2 }), Outcome::Done);

        assert_eq!(cluster.image.topic_defaults, before.topic_defaults);
        assert_eq!(cluster.image.topics, before.topics);
        assert_eq!(cluster.image.partitions, before.partitions);
    }
}
