//! Tests that damaged files and incomplete copies are rejected and left unmodified.

use std::collections::BTreeMap;

use super::*;
use crate::raft::storage::framing::UNUSED;
use crate::raft::storage::salvage::salvage;

type Image = BTreeMap<String, Vec<u8>>;

/// Returns the files of an intact, multi-segment data directory.
fn intact() -> Image {
    let disk = Disk::default();
    let storage = populate(open_on(&disk).expect("opens"));
    drop(storage);
    let files = disk.files();
    assert!(files.len() >= 3, "{:?}", files.keys());
    files
}

/// Returns whether these files are rejected. If they load, asserts that no data is missing.
fn is_rejected(files: Image, case: &str) -> bool {
    let disk = Disk::default();
    disk.replace(files.clone());
    match open_on(&disk).and_then(|storage| storage.load()) {
        Ok(saved) => {
            assert_eq!(saved, Some(expected()), "{case}");
            false
        }
        Err(error) => {
            assert!(!error.is_transient(), "{case}: {error}");
            assert!(disk.files() == files, "{case}: the files were changed");
            true
        }
    }
}

#[test]
fn any_changed_byte_is_detected_or_harmless() {
    let intact = intact();
    let mut rejected = 0;
    for (name, bytes) in &intact {
        for at in (0..bytes.len())
            .filter(|at| ![0, UNUSED].contains(&bytes[*at]))
            .step_by(3)
        {
            let mut files = intact.clone();
            files.insert(name.clone(), {
                let mut changed = bytes.clone();
                changed[at] ^= 0x10;
                changed
            });
            rejected += u32::from(is_rejected(files, &format!("byte {at} of {name}")));
        }
    }
    assert!(rejected > 500, "{rejected}");
}

#[test]
fn missing_or_truncated_file_is_detected() {
    let intact = intact();
    for (name, bytes) in &intact {
        let mut files = intact.clone();
        files.remove(name);
        assert!(is_rejected(files, &format!("without {name}")));
        for length in (0..bytes.len()).step_by(256) {
            let mut files = intact.clone();
            files.insert(name.clone(), bytes[..length].to_vec());
            assert!(is_rejected(files, &format!("{length} bytes of {name}")));
        }
    }
}

#[test]
fn damage_error_includes_the_location_and_next_step() {
    let disk = Disk::default();
    drop(populate(open_on(&disk).expect("opens")));
    let mut files = disk.files();
    let (name, newest) = files
        .iter_mut()
        .rfind(|(name, _)| name.ends_with(".wal"))
        .expect("exists");
    newest[700] ^= 1;
    let name = name.clone();
    disk.replace(files);
    let message = open_on(&disk).expect_err("is damaged").to_string();
    assert!(
        message.starts_with(&format!("a disk/{name} is damaged (at byte 512: ")),
        "{message}"
    );
    assert!(
        message.contains("run `trimtab cluster readmit ID`"),
        "{message}"
    );
}

#[test]
fn salvage_is_complete_only_if_the_snapshot_covers_the_damage() {
    let directory = tempfile::tempdir().expect("tempdir");
    let mut storage = bootstrapped(directory.path());
    let file = storage.snapshot_files().write(&snapshot(5, 2, 10));
    let base = LogPosition { index: 3, term: 2 };
    let compacted = storage.compact(file.expect("writes"), base, &hard_state(2, 5));
    compacted.expect("compacts");
    drop(storage);
    // This segment has one sector each for the header, an empty round, entries 2 to 9 and the end
    // record.
    let older = directory.path().join("00000002.wal");
    let intact = std::fs::read(&older).expect("reads");
    for sector in 0..=10_u64 {
        let mut changed = intact.clone();
        changed[sector as usize * 512 + 14] ^= 1;
        std::fs::write(&older, changed).expect("writes");
        assert!(read_stopped(directory.path()).is_err());
        let found = salvage(directory.path()).expect("the snapshot is intact");
        let is_needed = (6..=9).contains(&sector);
        let last = if is_needed { sector - 1 } else { 9 };
        assert_eq!(found.is_complete, !is_needed, "{sector}");
        assert_eq!(found.saved.entries, entries(6..=last, 2), "{sector}");
    }
}

#[test]
fn directory_with_a_missing_log_is_not_treated_as_new() {
    let files: Image = intact()
        .into_iter()
        .filter(|(name, _)| !name.ends_with(".wal"))
        .collect();
    let disk = Disk::default();
    disk.replace(files);
    let rejected = open_on(&disk).expect_err("is not new");
    assert!(matches!(rejected, StorageError::NoLog { .. }), "{rejected}");
}

#[test]
fn reading_stopped_replica_changes_nothing() {
    let directory = tempfile::tempdir().expect("tempdir");
    drop(bootstrapped(directory.path()));
    let files = || -> Image {
        let files = std::fs::read_dir(directory.path()).expect("reads");
        let files = files.map(|file| file.expect("reads").path());
        files
            .map(|path| {
                (
                    path.display().to_string(),
                    std::fs::read(&path).expect("reads"),
                )
            })
            .collect()
    };
    let before = files();
    let saved = read_stopped(directory.path()).expect("reads").state;
    assert_eq!(saved, Some(expected()));
    assert!(files() == before);
}
