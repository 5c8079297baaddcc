//! Tests of both log stores. After a crash or corruption, the log is either intact or reported as damaged,
//! and never returns wrong data.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    ops::Range,
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use bytes::Bytes;
use gogate_cluster::storage::{
    DataDir, LogStore, MemoryLog, Meta, Owner, SledLog, StorageError, codec::FORMAT,
};
use tempfile::TempDir;

/// Derives a record's content from its index, so that a reader can verify it.
fn record(index: u64) -> Bytes {
    let len = match index % 50 {
        0 => 20_000,
        rest => 40 + rest as usize * 8,
    };
    let mut content = format!("record {index:08} ").into_bytes();
    content.extend((content.len()..len).map(|at| (index as usize * 31 + at * 7) as u8));
    content.into()
}

fn records(range: Range<u64>) -> Vec<Bytes> {
    range.map(record).collect()
}

/// A seeded pseudo-random number generator.
struct Rng(u64);

impl Rng {
    fn next_below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % end
    }
}

fn exercise_empty_log(log: &dyn LogStore) {
    assert_eq!(log.indexes(), 0..0);
    log.append(5, &records(5..105)).unwrap();
    assert_eq!(log.indexes(), 5..105);
    assert_eq!(log.read(0..1000).unwrap(), records(5..105));
    assert_eq!(log.read(50..60).unwrap(), records(50..60));
    log.truncate(90).unwrap();
    log.append(90, &[Bytes::from_static(b"other"), Bytes::new()]).unwrap();
    assert_eq!(log.indexes(), 5..92);
    assert_eq!(log.read(89..92).unwrap(), [record(89), Bytes::from_static(b"other"), Bytes::new()]);
    log.purge(49).unwrap();
    assert_eq!(log.indexes(), 50..92);
    assert_eq!(log.read(0..51).unwrap(), records(50..51));
    log.put(Meta::Vote, Some(b"one")).unwrap();
    log.put(Meta::Vote, Some(b"two")).unwrap();
    log.put(Meta::Purged, Some(b"49")).unwrap();
    log.put(Meta::Committed, Some(b"60")).unwrap();
    log.put(Meta::Committed, None).unwrap();
    log.barrier().unwrap();
}

fn exercise_filled_log(log: &dyn LogStore) {
    assert_eq!(log.indexes(), 50..92);
    assert_eq!(log.read(50..90).unwrap(), records(50..90));
    assert_eq!(log.get(Meta::Vote).unwrap(), Some(Bytes::from_static(b"two")));
    assert_eq!(log.get(Meta::Purged).unwrap(), Some(Bytes::from_static(b"49")));
    assert_eq!(log.get(Meta::Committed).unwrap(), None);
    log.truncate(50).unwrap();
    assert_eq!(log.indexes(), 0..0);
    log.append(50, &records(50..60)).unwrap();
    log.purge(1000).unwrap();
    assert_eq!(log.indexes(), 0..0);
    log.append(2000, &records(2000..2003)).unwrap();
    assert_eq!(log.read(0..5000).unwrap(), records(2000..2003));
}

#[test]
fn both_stores_append_truncate_purge_and_read() {
    let memory = MemoryLog::default();
    exercise_empty_log(&memory);
    exercise_filled_log(&memory);
    let directory = TempDir::new().unwrap();
    let log = SledLog::open(directory.path()).unwrap();
    exercise_empty_log(&log);
    drop(log);
    exercise_filled_log(&SledLog::open(directory.path()).unwrap());
    let log = SledLog::open(directory.path()).unwrap();
    assert_eq!(log.read(0..5000).unwrap(), records(2000..2003));
}

#[test]
fn records_of_any_size_create_no_blob_files() {
    let directory = TempDir::new().unwrap();
    let log = SledLog::open(directory.path()).unwrap();
    let sizes = [0, 1, 6 * 1024 - 13, 6 * 1024 - 12, 100_000, 200_000, 5 << 20, 300];
    let written: Vec<_> = sizes.map(|len| (0..len).map(|at| (at * 7) as u8).collect::<Bytes>()).into();
    log.append(1, &written).unwrap();
    log.barrier().unwrap();
    assert_eq!(log.read(1..100).unwrap(), written);
    drop(log);
    assert_eq!(SledLog::open(directory.path()).unwrap().read(1..100).unwrap(), written);
    assert_eq!(fs::read_dir(directory.path().join("blobs")).unwrap().count(), 0);
}

#[test]
fn a_large_write_is_synced_separately_from_its_neighbours() {
    let directory = TempDir::new().unwrap();
    let log = SledLog::open(directory.path()).unwrap();
    let watermark = || fs::read(directory.path().join("watermark")).unwrap();
    for (index, (len, follows_a_barrier)) in
        (1..).zip([(300, false), (300, false), (200_000, true), (300, true), (300, false)])
    {
        let before = watermark();
        log.append(index, &[vec![7; len].into()]).unwrap();
        assert_eq!(watermark() != before, follows_a_barrier, "record {index}");
    }
}

#[test]
fn an_append_that_leaves_a_gap_is_refused() {
    let directory = TempDir::new().unwrap();
    let log = SledLog::open(directory.path()).unwrap();
    log.append(1, &records(1..3)).unwrap();
    assert!(matches!(log.append(4, &records(4..5)), Err(StorageError::Io { .. })));
    log.append(3, &records(3..5)).unwrap();
    assert_eq!(log.read(0..10).unwrap(), records(1..5));
}

#[test]
fn a_locked_directory_is_refused() {
    let directory = TempDir::new().unwrap();
    let log = SledLog::open(directory.path()).unwrap();
    let refused = SledLog::open(directory.path()).err().expect("the directory is locked").to_string();
    assert!(refused.contains("another gogate is using this folder"), "{refused}");
    drop(log);
    SledLog::open(directory.path()).unwrap();
}

fn copy_directory(from: &Path) -> TempDir {
    let to = TempDir::new().unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.path().join(entry.file_name())).unwrap();
        }
    }
    to
}

/// Returns the name of a file in `path` that starts with `prefix`.
fn file_name_with_prefix(path: &Path, prefix: &str) -> String {
    let mut names =
        fs::read_dir(path).unwrap().map(|entry| entry.unwrap().file_name().into_string().unwrap());
    names.find(|name| name.starts_with(prefix)).unwrap_or_else(|| panic!("there is no {prefix}"))
}

/// Creates a log of 200 records across several sled leaves, reopens it once, and closes it.
fn create_closed_log() -> TempDir {
    let directory = TempDir::new().unwrap();
    let log = SledLog::open(directory.path()).unwrap();
    for index in 1..201 {
        log.append(index, &records(index..index + 1)).unwrap();
        if index % 10 == 5 {
            log.put(Meta::Vote, Some(format!("the vote at {index:08}").as_bytes())).unwrap();
        }
        log.barrier().unwrap();
    }
    drop(log);
    drop(SledLog::open(directory.path()).unwrap());
    directory
}

fn assert_damaged(directory: &TempDir, what: &str) {
    match SledLog::open(directory.path()) {
        Err(StorageError::Damaged { .. }) => {}
        Err(other) => panic!("{what}: {other}"),
        Ok(_) => panic!("{what}: the damaged log opened"),
    }
}

fn find_all_offsets(content: &[u8], pattern: &[u8]) -> Vec<usize> {
    let windows = content.windows(pattern.len()).enumerate();
    windows.filter(|(_, window)| *window == pattern).map(|(at, _)| at).collect()
}

#[test]
fn a_flipped_byte_in_a_value_is_reported_as_corruption() {
    let intact = create_closed_log();
    let content = fs::read(intact.path().join("db")).unwrap();
    let mut patterns: Vec<_> = [1, 2, 50, 77, 199, 200].map(|index| format!("record {index:08}")).into();
    patterns.push("the vote at 00000195".to_owned());
    for pattern in patterns {
        // Corrupt every occurrence of the value, because sled's file also contains stale copies of it.
        let mut damaged = content.clone();
        let offsets = find_all_offsets(&content, pattern.as_bytes());
        assert!(!offsets.is_empty(), "{pattern} is in the file");
        offsets.into_iter().for_each(|at| damaged[at + 3] ^= 0x10);
        let directory = copy_directory(intact.path());
        fs::write(directory.path().join("db"), damaged).unwrap();
        assert_damaged(&directory, &pattern);
        // Open the corrupt log a second time. It must still be reported as damaged, although sled truncated
        // its file during the first attempt.
        assert_damaged(&directory, &pattern);
    }
}

#[test]
fn a_flipped_byte_anywhere_is_either_detected_or_harmless() {
    let intact = create_closed_log();
    let mut rng = Rng(7);
    let mut found = 0;
    for name in ["db", "db", "db", "conf", "snap.", "watermark"] {
        let name = &file_name_with_prefix(intact.path(), name);
        let content = fs::read(intact.path().join(name)).unwrap();
        let written = content.iter().rposition(|byte| *byte != 0).unwrap() as u64 + 1;
        for _ in 0..10 {
            let at = rng.next_below(written) as usize;
            let mut damaged = content.clone();
            damaged[at] ^= 1 << rng.next_below(8);
            let directory = copy_directory(intact.path());
            fs::write(directory.path().join(name), damaged).unwrap();
            match SledLog::open(directory.path()) {
                Err(StorageError::Damaged { .. }) => found += 1,
                Err(other) => panic!("{name} at {at}: {other}"),
                Ok(log) => {
                    assert_eq!(log.read(0..1000).unwrap(), records(1..201), "{name} at {at}");
                    let vote = log.get(Meta::Vote).unwrap();
                    assert_eq!(vote, Some(Bytes::from_static(b"the vote at 00000195")), "{name} at {at}");
                }
            }
        }
    }
    assert!(found >= 15, "only {found} of 60 flipped bytes were found");
}

#[test]
fn a_truncated_or_missing_file_is_reported_as_damage() {
    let intact = create_closed_log();
    let content = fs::read(intact.path().join("db")).unwrap();
    let written = content.iter().rposition(|byte| *byte != 0).unwrap();
    for len in [0, 1000, written / 2, written - 10] {
        let directory = copy_directory(intact.path());
        fs::write(directory.path().join("db"), &content[..len]).unwrap();
        assert_damaged(&directory, &format!("cut to {len} bytes"));
    }
    for name in ["db", "watermark"] {
        let directory = copy_directory(intact.path());
        fs::remove_file(directory.path().join(name)).unwrap();
        assert_damaged(&directory, &format!("{name} is missing"));
    }
}

fn open_sled_with_retries(open: impl Fn() -> sled::Result<sled::Db>) -> sled::Db {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match open() {
            Ok(db) => return db,
            Err(error) => assert!(Instant::now() < deadline, "{error}"),
        }
        thread::sleep(Duration::from_millis(5));
    }
}

/// Removes sled's last key, which holds the last chunk of the last record.
fn remove_the_last_chunk(directory: &Path) {
    // Retry, because another test's child process shares sled's file lock until it calls exec.
    let db = open_sled_with_retries(|| {
        sled::Config::new().path(directory).segment_size(512 * 1024).flush_every_ms(None).open()
    });
    let (key, _) = db.iter().last().unwrap().unwrap();
    assert_eq!(key[0], b'r');
    db.remove(key).unwrap();
    db.flush().unwrap();
}

#[test]
fn a_torn_record_is_removed_if_unsynced_and_is_damage_if_synced() {
    for passed in [false, true] {
        let directory = TempDir::new().unwrap();
        let log = SledLog::open(directory.path()).unwrap();
        log.append(1, &records(1..100)).unwrap();
        log.barrier().unwrap();
        // Append a record that is large enough to be stored under several sled keys.
        log.append(100, &records(100..101)).unwrap();
        if passed {
            log.barrier().unwrap();
        }
        drop(log);
        remove_the_last_chunk(directory.path());
        if passed {
            assert_damaged(&directory, "a record that was acknowledged is only half there");
            continue;
        }
        let log = SledLog::open(directory.path()).unwrap();
        assert_eq!(log.read(0..1000).unwrap(), records(1..100));
        log.append(100, &records(100..130)).unwrap();
        log.barrier().unwrap();
        drop(log);
        assert_eq!(SledLog::open(directory.path()).unwrap().read(0..1000).unwrap(), records(1..130));
    }
}

#[test]
fn files_left_by_a_kill_during_open_are_removed() {
    let directory = create_closed_log();
    fs::write(directory.path().join("snap.FFFFFFFFFFFFFFFF.generating"), b"half of it").unwrap();
    assert_eq!(SledLog::open(directory.path()).unwrap().read(0..1000).unwrap(), records(1..201));

    // After an interrupted first open nothing has been acknowledged, so the store is recreated.
    let unformed = TempDir::new().unwrap();
    drop(SledLog::open(unformed.path()).unwrap());
    fs::remove_file(unformed.path().join("watermark")).unwrap();
    fs::remove_file(unformed.path().join("db")).unwrap();
    fs::write(unformed.path().join("conf"), b"seg").unwrap();
    SledLog::open(unformed.path()).unwrap().append(1, &records(1..2)).unwrap();
}

const DATA_DIR_OWNER: Owner<'static> =
    Owner { cluster_name: "demo", name: "n1", learner: false, temporary: false, format: FORMAT };

fn expect_open_error(directory: &TempDir, owner: Owner<'_>) -> String {
    DataDir::open(directory.path(), owner).err().expect("opening is refused").to_string()
}

#[test]
fn a_data_directory_is_refused_to_another_node_or_cluster() {
    let directory = TempDir::new().unwrap();
    let mut dir = DataDir::open(directory.path(), DATA_DIR_OWNER).unwrap();
    let mut identity = dir.identity.clone();
    identity.node = Some(3);
    dir.save_identity(identity.clone()).unwrap();
    assert!(expect_open_error(&directory, DATA_DIR_OWNER).contains("another gogate is using this folder"));
    drop(dir);
    assert_eq!(DataDir::open(directory.path(), DATA_DIR_OWNER).unwrap().identity, identity);
    let other = expect_open_error(&directory, Owner { cluster_name: "shop", ..DATA_DIR_OWNER });
    assert!(other.contains("belongs to cluster `demo`") && other.contains("cluster `shop`"), "{other}");
    let other = expect_open_error(&directory, Owner { name: "n2", ..DATA_DIR_OWNER });
    assert!(other.contains("belongs to node `n1`"), "{other}");
}

#[test]
fn an_incomplete_data_directory_is_reported_as_damage() {
    for missing in ["log", "identity", "snapshots"] {
        let directory = TempDir::new().unwrap();
        let dir = DataDir::open(directory.path(), DATA_DIR_OWNER).unwrap();
        dir.log.append(1, &records(1..10)).unwrap();
        let snapshot = gogate_cluster::storage::Snapshot {
            index: 5,
            meta: Bytes::new(),
            state: Bytes::from_static(b"the state"),
        };
        dir.snapshots.write(&snapshot).unwrap();
        dir.log.purge(5).unwrap();
        dir.log.barrier().unwrap();
        drop(dir);
        drop(DataDir::open(directory.path(), DATA_DIR_OWNER).unwrap());
        let path = directory.path().join(missing);
        if path.is_dir() {
            fs::remove_dir_all(path).unwrap();
        } else {
            fs::remove_file(path).unwrap();
        }
        let found = DataDir::open(directory.path(), DATA_DIR_OWNER);
        assert!(matches!(found, Err(StorageError::Damaged { .. })), "{missing} is missing");
    }
}

/// The child process of [`synced_writes_survive_kill_9`]. It reads its directory from standard
/// input.
#[test]
#[ignore = "writes until it is killed: started by another test, with a folder on its standard input"]
fn writes_until_it_is_killed() {
    let mut directory = String::new();
    std::io::stdin().read_line(&mut directory).unwrap();
    if directory.trim().is_empty() {
        return;
    }
    let report = |line: String| writeln!(std::io::stdout(), "\n{line}").unwrap();
    report("opening".to_owned());
    let log = SledLog::open(Path::new(directory.trim())).unwrap();
    let indexes = log.indexes();
    let mut next = indexes.end.max(1);
    // Votes are counted separately from the indexes, which go back after a truncation.
    let mut vote = stored_vote(&log);
    let mut rng = Rng(next);
    loop {
        let end = next + 1 + rng.next_below(4);
        log.append(next, &records(next..end)).unwrap();
        let votes = rng.next_below(4) == 0;
        if votes {
            vote += 1;
            log.put(Meta::Vote, Some(&vote.to_le_bytes())).unwrap();
        }
        log.barrier().unwrap();
        report(format!("acknowledged {}", end - 1));
        if votes {
            report(format!("voted {vote}"));
        }
        next = end;
        match rng.next_below(40) {
            0 => log.purge(next.saturating_sub(500)).unwrap(),
            1 => {
                let back = next.saturating_sub(3).max(log.indexes().start);
                report(format!("truncating {back}"));
                log.truncate(back).unwrap();
                next = back;
            }
            _ => {}
        }
    }
}

fn stored_vote(log: &SledLog) -> u64 {
    log.get(Meta::Vote).unwrap().map_or(0, |vote| u64::from_le_bytes(vote[..].try_into().unwrap()))
}

/// Runs the writer process and kills it after `run_time`. Returns the last index that must survive and the last
/// acknowledged vote.
fn write_and_kill(directory: &Path, run_time: Duration) -> Option<(u64, u64)> {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["--exact", "log_recovery::writes_until_it_is_killed", "--ignored", "--nocapture"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    writeln!(child.stdin.take().unwrap(), "{}", directory.display()).unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map_while(Result::ok);
    assert!(lines.any(|line| line == "opening"));
    let reader = thread::spawn(move || {
        let (mut last, mut vote) = (None, 0);
        for line in lines {
            if let Some(index) = line.strip_prefix("acknowledged ") {
                last = Some(index.parse::<u64>().unwrap());
            } else if let Some(index) = line.strip_prefix("truncating ") {
                last = Some(index.parse::<u64>().unwrap() - 1);
            } else if let Some(index) = line.strip_prefix("voted ") {
                vote = index.parse().unwrap();
            }
        }
        last.map(|last| (last, vote))
    });
    // This sleep chooses the moment of the kill. It does not wait for an event.
    thread::sleep(run_time);
    child.kill().unwrap();
    child.wait().unwrap();
    reader.join().unwrap()
}

#[test]
fn synced_writes_survive_kill_9() {
    let directory = TempDir::new().unwrap();
    let path = directory.path();
    let mut rng = Rng(1);
    let mut acknowledged = (0, 0);
    let (mut rounds, mut working) = (0, 0);
    let deadline = Instant::now() + Duration::from_secs(60);
    while rounds < 40 || working < 8 {
        assert!(Instant::now() < deadline, "{working} of {rounds} rounds came to write anything");
        rounds += 1;
        // Allow more time after each round without a write, because a busy machine opens the store slowly.
        let run_time = Duration::from_millis(rng.next_below(100 + 10 * (rounds - working)));
        if let Some((last, vote)) = write_and_kill(path, run_time) {
            acknowledged = (last, vote.max(acknowledged.1));
            working += 1;
        }
        let log = SledLog::open(path).unwrap_or_else(|error| panic!("round {rounds}: {error}"));
        let indexes = log.indexes();
        let (last, vote) = acknowledged;
        assert!(last == 0 || indexes.end > last, "round {rounds}: {indexes:?} lacks {last}");
        assert_eq!(log.read(indexes.clone()).unwrap(), records(indexes), "round {rounds}");
        let stored = stored_vote(&log);
        assert!(stored >= vote, "round {rounds}: the vote is {stored}, {vote} was acknowledged");
    }
}
