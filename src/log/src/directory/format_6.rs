//! The migration of a data directory from format 5 to format 6, which it gets when its cluster reaches feature level 2.
//!
//! No file changes its layout. The metadata may contain what level 2 adds from then on, and the higher version makes the
//! release that knows only format 5 refuse the directory before it writes anything.

use std::io;

use crate::directory::identity::Meta;
use crate::fs::Dir;

const VERSION: u32 = 6;
const FEATURE_LEVEL: u32 = 2;

/// Migrates the directory if the cluster's `level` requires it, and updates `meta`. A crash leaves either format.
pub(crate) fn migrate<D: Dir>(dir: &D, meta: &mut Meta, level: u32) -> io::Result<()> {
    if meta.version >= VERSION || level < FEATURE_LEVEL {
        return Ok(());
    }

    let migrated = Meta {
        version: VERSION,
        ..*meta
    };
    migrated.write(dir)?;
    *meta = migrated;
    Ok(())
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail where it stands")]
mod tests {
    use std::fs;
    use std::panic::{AssertUnwindSafe, catch_unwind};
    use std::path::Path;

    use quorate_types::{ClusterId, DirectoryId, NodeId};

    use super::*;
    use crate::directory::identity::META;
    use crate::test_dir::TestDir;

    const FORMAT_5: Meta = Meta {
        version: 5,
        node: NodeId::new(3),
        directory: DirectoryId::from_bytes([7; 16]),
        cluster: Some(ClusterId::from_bytes([9; 16])),
    };
    const FORMAT_6: Meta = Meta {
        version: 6,
        ..FORMAT_5
    };

    fn read(root: &Path) -> Meta {
        Meta::from_text(&fs::read_to_string(root.join(META)).unwrap()).unwrap()
    }

    #[test]
    fn the_format_rises_with_the_level_and_never_falls() {
        let root = tempfile::tempdir().unwrap();
        let dir = TestDir::new(root.path());
        let mut meta = FORMAT_5;
        meta.write(&dir).unwrap();

        for (level, expected) in [(1, FORMAT_5), (2, FORMAT_6), (1, FORMAT_6)] {
            migrate(&dir, &mut meta, level).unwrap();
            assert_eq!(meta, expected);
            assert_eq!(read(root.path()), expected);
        }
    }

    #[test]
    fn an_interrupted_migration_can_be_repeated() {
        for changes in 0.. {
            let root = tempfile::tempdir().unwrap();
            let dir = TestDir::new(root.path());
            FORMAT_5.write(&dir).unwrap();
            let dying_dir = TestDir::dying_after(root.path(), changes);
            let attempt = || migrate(&dying_dir, &mut read(root.path()), 2).unwrap();
            let is_complete = catch_unwind(AssertUnwindSafe(attempt)).is_ok();

            migrate(&dir, &mut read(root.path()), 2).unwrap();

            assert_eq!(read(root.path()), FORMAT_6);
            assert_eq!(fs::read_dir(root.path()).unwrap().count(), 1);
            if is_complete {
                assert!(changes > 0, "no attempt was interrupted");
                return;
            }
        }
    }
}
