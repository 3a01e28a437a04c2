//! The versions of stored formats. A reader checks the version before anything that depends on it, so that intact data of
//! another build is never reported as damaged or empty.

/// A stored format, with the versions that this build reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredFormat {
    /// The name of the format in messages, such as "directory".
    pub name: &'static str,
    /// The version that the first release wrote. It never changes, because every later build reads it.
    pub oldest: u32,
    /// The newest version that this build knows.
    pub newest: u32,
}

impl StoredFormat {
    /// Checks that this build reads a version.
    ///
    /// # Errors
    /// [`UnsupportedFormat`].
    pub fn check(&self, version: u32) -> Result<(), UnsupportedFormat> {
        let name = self.name;
        if version < self.oldest {
            Err(UnsupportedFormat::Older { name, version })
        } else if version > self.newest {
            Err(UnsupportedFormat::Newer { name, version })
        } else {
            Ok(())
        }
    }
}

/// Data that another build has written, in a version of its format that this build does not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum UnsupportedFormat {
    /// A build from before the first release has written it.
    #[error(
        "{name} format {version} is from 1.0.0-rc.1 or an earlier build; run the build that wrote it, and copy its \
         topics to a new cluster with a link (see \"Upgrading from 1.0.0-rc.1\" in CHANGELOG.md)"
    )]
    Older {
        /// The [`StoredFormat::name`].
        name: &'static str,
        /// The version of the data.
        version: u32,
    },
    /// A later release has written it.
    #[error(
        "{name} format {version} is newer than this version of Quorate; run the version that wrote it, or a later one"
    )]
    Newer {
        /// The [`StoredFormat::name`].
        name: &'static str,
        /// The version of the data.
        version: u32,
    },
}
