//! The in-memory disk behind a mount: files and directories, and what a power loss leaves of them.
//!
//! It has no links and no renames between directories, as the code under test does not use them.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::time::SystemTime;

use fuser::Errno;
use rand::RngExt;
use rand::rngs::StdRng;

use super::content::Content;
use super::names::Names;
use super::{Fate, LostWrites};

pub(super) const ROOT: u64 = 1;

#[derive(Debug)]
pub(super) enum InodeKind {
    File(Content),
    Folder(Names),
}

#[derive(Debug)]
pub(super) struct Inode {
    pub(super) kind: InodeKind,
    pub(super) permissions: u16,
    pub(super) changed: SystemTime,
}

impl Inode {
    fn new(kind: InodeKind, permissions: u16) -> Self {
        Self {
            kind,
            permissions,
            changed: SystemTime::now(),
        }
    }

    pub(super) fn is_folder(&self) -> bool {
        matches!(self.kind, InodeKind::Folder(_))
    }
}

#[derive(Debug)]
pub(super) struct Disk {
    inodes: BTreeMap<u64, Inode>,
    last: u64,
    /// The free space in bytes, if it is limited.
    pub(super) free: Option<usize>,
}

impl Disk {
    pub(super) fn new() -> Self {
        let root = Inode::new(InodeKind::Folder(Names::default()), 0o755);
        Self {
            inodes: BTreeMap::from([(ROOT, root)]),
            last: ROOT,
            free: None,
        }
    }

    pub(super) fn inode(&self, number: u64) -> Result<&Inode, Errno> {
        self.inodes.get(&number).ok_or(Errno::ENOENT)
    }

    fn inode_mut(&mut self, number: u64) -> Result<&mut Inode, Errno> {
        self.inodes.get_mut(&number).ok_or(Errno::ENOENT)
    }

    fn names(&self, number: u64) -> Result<&Names, Errno> {
        match &self.inode(number)?.kind {
            InodeKind::Folder(names) => Ok(names),
            InodeKind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    fn names_mut(&mut self, number: u64) -> Result<&mut Names, Errno> {
        let inode = self.inode_mut(number)?;
        inode.changed = SystemTime::now();
        match &mut inode.kind {
            InodeKind::Folder(names) => Ok(names),
            InodeKind::File(_) => Err(Errno::ENOTDIR),
        }
    }

    fn content_mut(&mut self, number: u64) -> Result<&mut Content, Errno> {
        let inode = self.inode_mut(number)?;
        inode.changed = SystemTime::now();
        match &mut inode.kind {
            InodeKind::File(content) => Ok(content),
            InodeKind::Folder(_) => Err(Errno::EISDIR),
        }
    }

    /// The length of a file, or 0 for a directory.
    fn len(&self, number: u64) -> Result<usize, Errno> {
        Ok(match &self.inode(number)?.kind {
            InodeKind::File(content) => content.len(),
            InodeKind::Folder(_) => 0,
        })
    }

    /// Takes or returns the space for a change of a file's length.
    fn allocate(&mut self, file: u64, length: usize) -> Result<(), Errno> {
        if let Some(free) = self.free {
            let remaining = (free + self.len(file)?).checked_sub(length);
            self.free = Some(remaining.ok_or(Errno::ENOSPC)?);
        }
        Ok(())
    }

    pub(super) fn find(&self, folder: u64, name: &OsStr) -> Result<u64, Errno> {
        self.names(folder)?.get(name).ok_or(Errno::ENOENT)
    }

    pub(super) fn list(&self, folder: u64) -> Result<Vec<(OsString, u64, bool)>, Errno> {
        let names = self.names(folder)?.iter();
        let entry = |(name, number): (&OsString, u64)| {
            let is_folder = self.inode(number).is_ok_and(Inode::is_folder);
            (name.clone(), number, is_folder)
        };
        Ok(names.map(entry).collect())
    }

    pub(super) fn make(
        &mut self,
        folder: u64,
        name: &OsStr,
        kind: InodeKind,
        permissions: u16,
    ) -> Result<u64, Errno> {
        let number = self.last + 1;
        let names = self.names_mut(folder)?;
        if names.get(name).is_some() {
            return Err(Errno::EEXIST);
        }
        names.put(name, number);
        self.last = number;
        self.inodes.insert(number, Inode::new(kind, permissions));
        Ok(number)
    }

    /// Removes a name. The inode stays until the next power loss: processes may have it open, and the
    /// name may still be on the disk.
    pub(super) fn remove(
        &mut self,
        folder: u64,
        name: &OsStr,
        a_folder: bool,
    ) -> Result<(), Errno> {
        match &self.inode(self.find(folder, name)?)?.kind {
            InodeKind::Folder(_) if !a_folder => return Err(Errno::EISDIR),
            InodeKind::File(_) if a_folder => return Err(Errno::ENOTDIR),
            InodeKind::Folder(names) if !names.is_empty() => return Err(Errno::ENOTEMPTY),
            _ => {}
        }
        self.allocate(self.find(folder, name)?, 0)?;
        self.names_mut(folder)?.remove(name);
        Ok(())
    }

    pub(super) fn rename(&mut self, folder: u64, from: &OsStr, to: &OsStr) -> Result<(), Errno> {
        let renamed = self.find(folder, from)?;
        if let Ok(replaced) = self.find(folder, to)
            && let InodeKind::Folder(names) = &self.inode(replaced)?.kind
            && (!names.is_empty() || !self.inode(renamed)?.is_folder())
        {
            return Err(Errno::ENOTEMPTY);
        }
        if let Ok(replaced) = self.find(folder, to) {
            self.allocate(replaced, 0)?;
        }
        self.names_mut(folder)?
            .rename(from, to)
            .ok_or(Errno::ENOENT)
    }

    pub(super) fn read(&self, file: u64, at: usize, length: usize) -> Result<&[u8], Errno> {
        match &self.inode(file)?.kind {
            InodeKind::File(content) => Ok(content.read(at, length)),
            InodeKind::Folder(_) => Err(Errno::EISDIR),
        }
    }

    pub(super) fn write(&mut self, file: u64, at: usize, bytes: &[u8]) -> Result<(), Errno> {
        self.allocate(file, self.len(file)?.max(at + bytes.len()))?;
        self.content_mut(file)?.write(at, bytes);
        Ok(())
    }

    pub(super) fn set_len(&mut self, file: u64, length: usize) -> Result<(), Errno> {
        self.allocate(file, length)?;
        self.content_mut(file)?.set_len(length);
        Ok(())
    }

    /// The mark for a sync that begins now.
    pub(super) fn mark(&self, number: u64) -> Result<u64, Errno> {
        Ok(match &self.inode(number)?.kind {
            InodeKind::File(content) => content.mark(),
            InodeKind::Folder(names) => names.mark(),
        })
    }

    /// Ends the sync that began at `mark`.
    pub(super) fn sync(&mut self, number: u64, mark: u64) -> Result<(), Errno> {
        match &mut self.inode_mut(number)?.kind {
            InodeKind::File(content) => content.sync(mark),
            InodeKind::Folder(names) => names.sync(mark),
        }
        Ok(())
    }

    /// Loses the unsynced changes: all, or with `some` all, none or a part of them, drawn for each file and
    /// directory.
    pub(super) fn lose_power(&mut self, some: bool, random: &mut StdRng) -> LostWrites {
        let mut lost = LostWrites::default();
        for inode in self.inodes.values_mut() {
            let fate = match random.random_range(0..4) {
                _ if !some => Fate::Nothing,
                0 => Fate::Nothing,
                1 => Fate::Everything,
                _ => Fate::Some,
            };
            match &mut inode.kind {
                InodeKind::File(content) => {
                    let bytes = content.lose_power(fate, random);
                    lost.bytes += bytes;
                    lost.files += u64::from(bytes > 0);
                }
                InodeKind::Folder(names) => lost.names += names.lose_power(fate, random),
            }
        }
        self.forget_unnamed();
        lost
    }

    fn forget_unnamed(&mut self) {
        let mut named = BTreeSet::from([ROOT]);
        let mut open = vec![ROOT];
        while let Some(folder) = open.pop() {
            if let Ok(names) = self.names(folder) {
                open.extend(names.named().filter(|number| named.insert(*number)));
            }
        }
        self.inodes.retain(|number, _| named.contains(number));
    }
}
