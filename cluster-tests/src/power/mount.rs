//! A [`Disk`] mounted through FUSE, with a power switch.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use fuser::{
    BackgroundSession, Config, Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags,
    Generation, INodeNo, LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate,
    ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, Request,
    SecurityContext, SetAttr, WriteFlags,
};
use parking_lot::{Condvar, Mutex, MutexGuard};
use rand::rngs::StdRng;

use super::LostWrites;
use super::disk::{Disk, Inode, InodeKind};
use super::names::Names;

/// Default duration of a sync.
const SYNC: Duration = Duration::from_millis(2);
/// Threads that answer requests, most of which are syncs.
const THREADS: usize = 8;
/// How long the kernel may cache names and attributes. All changes go through it.
const CACHE_TTL: Duration = Duration::from_secs(3600);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Power {
    On,
    /// Nothing becomes durable any more, and pending syncs do not return.
    Failing,
    Off,
}

struct MountState {
    disk: Disk,
    power: Power,
    /// Duration of a sync.
    sync: Duration,
    /// Syncs succeed without effect.
    lying: bool,
    /// The entries of open directories, as of their opening.
    listings: BTreeMap<u64, Vec<(OsString, u64, bool)>>,
    last_listing: u64,
}

#[derive(Clone)]
struct PowerFs(Arc<(Mutex<MountState>, Condvar)>);

impl PowerFs {
    fn state(&self) -> MutexGuard<'_, MountState> {
        self.0.0.lock()
    }

    /// The state for a request; an error once the power is off.
    fn on(&self) -> Result<MutexGuard<'_, MountState>, Errno> {
        let state = self.state();
        match state.power {
            Power::Off => Err(Errno::EIO),
            Power::On | Power::Failing => Ok(state),
        }
    }

    fn switch(&self, power: Power) {
        self.state().power = power;
        self.0.1.notify_all();
    }

    /// Syncs a file or directory; fails without effect if the power fails meanwhile.
    fn sync(&self, number: u64) -> Result<(), Errno> {
        let mut state = self.on()?;
        let mark = state.disk.mark(number)?;
        let end = Instant::now() + state.sync;
        while state.power == Power::On {
            if self.0.1.wait_until(&mut state, end).timed_out() {
                break;
            }
        }
        while state.power == Power::Failing {
            self.0.1.wait(&mut state);
        }
        match state.power {
            Power::On if state.lying => Ok(()),
            Power::On => state.disk.sync(number, mark),
            Power::Failing | Power::Off => Err(Errno::EIO),
        }
    }
}

/// A mounted disk that loses unsynced data in a power loss.
pub struct PowerDisk {
    fs: PowerFs,
    at: PathBuf,
    session: Option<BackgroundSession>,
}

impl PowerDisk {
    /// Mounts an empty disk at the directory `at`.
    ///
    /// # Errors
    /// If the mount fails: it needs root and `/dev/fuse`.
    pub fn mount(at: &Path) -> io::Result<Self> {
        let state = MountState {
            disk: Disk::new(),
            power: Power::Off,
            sync: SYNC,
            lying: false,
            listings: BTreeMap::new(),
            last_listing: 0,
        };
        let mut made = Self {
            fs: PowerFs(Arc::new((Mutex::new(state), Condvar::new()))),
            at: at.to_owned(),
            session: None,
        };
        made.power_on()?;
        Ok(made)
    }

    /// Sets the duration of a sync.
    pub fn set_sync_time(&self, sync: Duration) {
        self.fs.state().sync = sync;
    }

    /// Limits the free space to this many bytes, as if another program had filled the disk. `None` removes the limit.
    pub fn set_free_space(&self, bytes: Option<usize>) {
        self.fs.state().disk.free = bytes;
    }

    /// Lets syncs succeed without effect until the next [`power_on`](Self::power_on).
    pub fn lie(&self) {
        self.fs.state().lying = true;
    }

    /// Lets nothing become durable any more. Pending syncs return only after [`power_off`](Self::power_off).
    pub fn fail_power(&self) {
        self.fs.switch(Power::Failing);
    }

    /// Unmounts the disk and loses the unsynced data; with `some`, a random part of it stays. Call it when
    /// every process that used the disk has ended.
    ///
    /// # Errors
    /// If the disk cannot be unmounted.
    pub fn lose_power(&mut self, some: bool, random: &mut StdRng) -> io::Result<LostWrites> {
        self.power_off();
        if let Some(session) = self.session.take() {
            self.unmount(session)?;
        }
        Ok(self.fs.state().disk.lose_power(some, random))
    }

    /// Returns when no process uses the file system any more. A process that another thread is just
    /// starting has this one's files open until its `exec`.
    fn unmount(&self, session: BackgroundSession) -> io::Result<()> {
        // Only Linux can have mounted it.
        #[cfg(target_os = "linux")]
        nix::mount::umount2(&self.at, nix::mount::MntFlags::MNT_DETACH)?;
        match session.join() {
            // The kernel reports this to a thread that is just reading a request when the connection closes.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => Ok(()),
            result => result,
        }
    }

    /// Fails all pending requests. A killed process ends only after that.
    pub fn power_off(&self) {
        self.fs.switch(Power::Off);
    }

    /// Mounts the disk again.
    ///
    /// # Errors
    /// As [`mount`](Self::mount).
    pub fn power_on(&mut self) -> io::Result<()> {
        let mut config = Config::default();
        config.n_threads = Some(THREADS);
        self.fs.state().lying = false;
        self.fs.switch(Power::On);
        let mounted = fuser::spawn_mount(self.fs.clone(), &self.at, &config)?;
        self.session = Some(mounted);
        Ok(())
    }
}

impl Drop for PowerDisk {
    fn drop(&mut self) {
        self.power_off();
        if let Some(session) = self.session.take()
            && let Err(error) = self.unmount(session)
        {
            eprintln!("{} stays mounted: {error}", self.at.display());
        }
    }
}

fn attributes(number: u64, inode: &Inode) -> FileAttr {
    let (kind, size) = match &inode.kind {
        InodeKind::File(content) => (FileType::RegularFile, content.len() as u64),
        InodeKind::Folder(_) => (FileType::Directory, 0),
    };
    FileAttr {
        ino: INodeNo(number),
        size,
        blocks: size.div_ceil(512),
        atime: inode.changed,
        mtime: inode.changed,
        ctime: inode.changed,
        crtime: inode.changed,
        kind,
        perm: inode.permissions,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

fn permissions(mode: Mode, umask: Mode) -> u16 {
    mode.difference(umask).bits()
}

impl PowerFs {
    fn attributes_of(&self, number: u64) -> Result<FileAttr, Errno> {
        Ok(attributes(number, self.on()?.disk.inode(number)?))
    }

    fn make(
        &self,
        folder: INodeNo,
        name: &OsStr,
        kind: InodeKind,
        permissions: u16,
    ) -> Result<FileAttr, Errno> {
        let mut state = self.on()?;
        let number = state.disk.make(folder.0, name, kind, permissions)?;
        Ok(attributes(number, state.disk.inode(number)?))
    }

    fn set_len(&self, number: u64, size: u64) -> Result<(), Errno> {
        let length = usize::try_from(size).map_err(|_| Errno::EFBIG)?;
        self.on()?.disk.set_len(number, length)
    }

    fn open_listing(&self, folder: u64) -> Result<u64, Errno> {
        let mut state = self.on()?;
        let listing = state.disk.list(folder)?;
        state.last_listing += 1;
        let handle = state.last_listing;
        state.listings.insert(handle, listing);
        Ok(handle)
    }
}

fn entry(reply: ReplyEntry, found: Result<FileAttr, Errno>) {
    match found {
        Ok(attributes) => reply.entry(&CACHE_TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn empty(reply: ReplyEmpty, done: Result<(), Errno>) {
    match done {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for PowerFs {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let found = self.on().and_then(|state| {
            let number = state.disk.find(parent.0, name)?;
            Ok(attributes(number, state.disk.inode(number)?))
        });
        entry(reply, found);
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.attributes_of(ino.0) {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        changes: SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let cut = changes
            .size
            .map_or(Ok(()), |length| self.set_len(ino.0, length));
        match cut.and_then(|()| self.attributes_of(ino.0)) {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = InodeKind::Folder(Names::default());
        entry(
            reply,
            self.make(parent, name, kind, permissions(mode, umask)),
        );
    }

    fn create(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        _: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let kind = InodeKind::File(super::content::Content::default());
        match self.make(parent, name, kind, permissions(mode, umask)) {
            Ok(attributes) => reply.created(
                &CACHE_TTL,
                &attributes,
                Generation(0),
                FileHandle(0),
                FopenFlags::FOPEN_KEEP_CACHE,
            ),
            Err(error) => reply.error(error),
        }
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed =
            |mut state: MutexGuard<'_, MountState>| state.disk.remove(parent.0, name, false);
        empty(reply, self.on().and_then(removed));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let removed =
            |mut state: MutexGuard<'_, MountState>| state.disk.remove(parent.0, name, true);
        empty(reply, self.on().and_then(removed));
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        if parent != new_parent {
            return reply.error(Errno::EXDEV);
        }
        if !flags.is_empty() {
            return reply.error(Errno::EINVAL);
        }
        let renamed =
            |mut state: MutexGuard<'_, MountState>| state.disk.rename(parent.0, name, new_name);
        empty(reply, self.on().and_then(renamed));
    }

    fn open(&self, _: &Request, _: INodeNo, _: OpenFlags, _: bool, reply: ReplyOpen) {
        reply.opened(FileHandle(0), FopenFlags::FOPEN_KEEP_CACHE);
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let read = self.on().and_then(|state| {
            let at = usize::try_from(offset).map_err(|_| Errno::EFBIG)?;
            Ok(state.disk.read(ino.0, at, size as usize)?.to_vec())
        });
        match read {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let written = self.on().and_then(|mut state| {
            let at = usize::try_from(offset).map_err(|_| Errno::EFBIG)?;
            state.disk.write(ino.0, at, data)
        });
        match written {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(reply, self.sync(ino.0));
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.open_listing(ino.0) {
            Ok(handle) => reply.opened(FileHandle(handle), FopenFlags::empty()),
            Err(error) => reply.error(error),
        }
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        fh: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let state = match self.on() {
            Ok(state) => state,
            Err(error) => return reply.error(error),
        };
        let Some(listing) = state.listings.get(&fh.0) else {
            return reply.error(Errno::EBADF);
        };
        let dots = [
            (OsString::from("."), ino.0, true),
            ("..".into(), ino.0, true),
        ];
        let entries = dots.iter().chain(listing).enumerate();
        for (at, (name, number, is_folder)) in entries.skip(offset as usize) {
            let kind = if *is_folder {
                FileType::Directory
            } else {
                FileType::RegularFile
            };
            if reply.add(INodeNo(*number), at as u64 + 1, kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, _: INodeNo, fh: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.state().listings.remove(&fh.0);
        reply.ok();
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        empty(reply, self.sync(ino.0));
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let blocks = 16 << 20;
        let free = self
            .state()
            .disk
            .free
            .map_or(blocks, |bytes| bytes as u64 / 4096);
        reply.statfs(blocks, free, free, 1 << 20, 1 << 20, 4096, 255, 4096);
    }
}
