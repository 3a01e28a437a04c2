//! A power loss while the Raft log is being opened can undo the renaming of sled's new page table.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

use super::{at, entry};
use crate::store::disk::{Disk, SPARE_TABLE, keep_spare_table, recover_page_table};

type Files = BTreeMap<OsString, Vec<u8>>;

fn read_files(path: &Path, prefix: &str) -> Files {
    let entries = fs::read_dir(path).unwrap().map(Result::unwrap);
    entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap()))
        .collect()
}

/// The index of the last entry in a copy of the store that has these page tables, or `None` if the copy cannot be opened.
fn last_index_with(path: &Path, tables: &Files) -> Option<u64> {
    let copy = tempfile::tempdir().unwrap();
    for files in [&read_files(path, "db"), &read_files(path, "conf"), tables] {
        for (name, content) in files {
            fs::write(copy.path().join(name), content).unwrap();
        }
    }

    let (_disk, marks) = Disk::open(copy.path()).ok()?;
    marks.last.map(|last| last.index)
}

#[test]
fn the_previous_page_table_stays_usable_until_the_new_one_is_durable() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path();
    let (mut disk, _) = Disk::open(path).unwrap();
    let mut last = 0;
    let mut damaging_opens = 0;

    // Whether the rest of sled's recovery destroys what the previous table needs depends on where its log ends.
    for round in 0..100 {
        for _ in 0..200 + round * 37 % 300 {
            last += 1;
            disk.append(&[entry(last, 8_000)]).unwrap();
            disk.set_committed(&Some(at(last))).unwrap();
            if last % 30 == 0 {
                disk.set_purged(&at(last - 3)).unwrap();
                while disk.remove_purged(last - 3).unwrap() {}
                disk.sync().unwrap();
            }
        }
        disk.sync().unwrap();
        drop(disk);

        let previous_tables = read_files(path, "snap.");
        keep_spare_table(path).unwrap();
        let spare = read_files(path, SPARE_TABLE);
        recover_page_table(path).unwrap();
        let durable_tables = read_files(path, "snap.");
        assert!(durable_tables != previous_tables);
        assert_eq!(last_index_with(path, &previous_tables), Some(last));
        assert_eq!(last_index_with(path, &spare), Some(last));

        (disk, _) = Disk::open(path).unwrap();
        assert!(read_files(path, "snap.") == durable_tables);
        if last_index_with(path, &previous_tables) != Some(last) {
            damaging_opens += 1;

            // From now on, the file cannot be read without a table.
            keep_spare_table(path).unwrap();
            let spare = read_files(path, SPARE_TABLE);
            assert_eq!(last_index_with(path, &spare), Some(last));
        }
        if damaging_opens == 2 {
            return;
        }
    }
    panic!("the previous page table was never destroyed, so this test shows nothing");
}
