//! Reloads changed files and fetches key sets in the background.
//!
//! One thread per node, started on demand, runs a task for each [`Refreshable`] of the active routing table.
//! Requests never wait for a file. A failed refresh leaves the previous value in use, and is recorded in the
//! value's [`ReloadStatus`].

use std::{
    collections::HashMap,
    fmt,
    future::Future,
    io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use arc_swap::ArcSwap;
use gogate_config::{
    Refusal,
    named_file::{self, LOOK, Stamp},
    saved_text::Tolerance,
    weak_cache::{WeakCache, source_hash},
};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
};

use crate::reloading::{FileState, ReloadStatus, ReloadTrigger, lists_no_keys, poll_on_blocking_thread};

/// The maximum size of a watched file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A value that a background task refreshes.
pub(crate) trait Refreshable: fmt::Debug + Send + Sync {
    /// Returns the refresh loop, which runs until its task is aborted.
    fn refresh_loop(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    /// Returns the outcome of the latest refresh.
    fn status(&self) -> &ReloadStatus;

    /// Returns the total size of the loaded files, or `None` if the value does not come from files.
    fn total_file_size(&self) -> Option<u64>;
}

/// A refreshable value, and the name under which its problems are reported, such as `certificate shop`.
pub(crate) type NamedRefreshable = (String, Arc<dyn Refreshable>);

/// The handle of the refresh thread, which stops when the handle is dropped.
#[derive(Debug)]
pub(crate) struct FileRefresher {
    /// The watched files and JWKS sources that the background thread reloads.
    all: watch::Sender<Vec<Arc<dyn Refreshable>>>,
}

/// A group of files and the last value that was parsed from them.
pub struct WatchedFiles<T> {
    paths: Vec<PathBuf>,
    tolerance: Tolerance,
    parse: Box<ParseFn<T>>,
    value: ArcSwap<T>,
    loaded_bytes: AtomicU64,
    trigger: Mutex<ReloadTrigger>,
    status: ReloadStatus,
}

/// A parsed value, and the first problem if unusable entries were skipped.
#[derive(Debug)]
pub(crate) struct ParsedContent<T> {
    pub(crate) value: T,
    pub(crate) skipped: Option<Refusal>,
}

/// A file of keys or users whose parsed content is shared with the other policies that read the file.
pub(crate) type SharedKeyList<T> = WatchedFiles<Arc<ParsedContent<T>>>;

type ParseFn<T> = dyn Fn(&[String]) -> Result<ParsedContent<T>, Refusal> + Send + Sync;

impl FileRefresher {
    pub(crate) fn start() -> io::Result<FileRefresher> {
        let (all, kept) = watch::channel(Vec::new());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new()
            .name("refresher".into())
            .spawn(move || runtime.block_on(run_refresh_tasks(kept)))?;
        Ok(FileRefresher { all })
    }

    /// Replaces the list of watched files and JWKS sources to reload.
    pub(crate) fn set_refreshables(&self, all: Vec<Arc<dyn Refreshable>>) {
        self.all.send_replace(all);
    }
}

async fn run_refresh_tasks(mut lists: watch::Receiver<Vec<Arc<dyn Refreshable>>>) {
    let mut tasks = JoinSet::new();
    let mut running: HashMap<usize, AbortHandle> = HashMap::new();
    while lists.changed().await.is_ok() {
        let list = lists.borrow_and_update().clone();
        let mut before = std::mem::take(&mut running);
        for kept in list {
            // The memory address of a refreshable value is a unique id, because its running task keeps it
            // allocated.
            let id = Arc::as_ptr(&kept).cast::<()>() as usize;
            running
                .entry(id)
                .or_insert_with(|| before.remove(&id).unwrap_or_else(|| tasks.spawn(kept.refresh_loop())));
        }
        before.into_values().for_each(|task| task.abort());
        // Reap the tasks that were aborted earlier.
        while tasks.try_join_next().is_some() {}
    }
}

impl<T> ParsedContent<T> {
    /// Wraps a value for which no entry was skipped.
    pub(crate) fn complete(value: T) -> Self {
        Self { value, skipped: None }
    }
}

impl<T: Send + Sync + 'static> SharedKeyList<T> {
    /// Like [`Self::open_key_list`], but parses each version of the file only once, because hundreds of policies can read one large
    /// file. `parse` receives the file's name and its text, and must be the only function that fills `cache`.
    pub(crate) fn open_shared(
        path: &Path,
        cache: &'static WeakCache<ParsedContent<T>>,
        parse: fn(&str, &str) -> Result<ParsedContent<T>, Refusal>,
    ) -> Result<Arc<Self>, String>
    where
        T: Default,
    {
        let file = path.display().to_string();
        let empty = || Arc::new(ParsedContent::complete(T::default()));
        Self::open_key_list(path, empty, move |text| {
            let shared = cache.get_or_build(source_hash([&*file, text]), || parse(&file, text))?;
            Ok(ParsedContent { skipped: shared.skipped.clone(), value: shared })
        })
    }
}

impl<T: Send + Sync + 'static> WatchedFiles<T> {
    /// Reads and parses a file of keys or users. If the file lists none, the value is `empty()`, which must
    /// accept no client.
    pub(crate) fn open_key_list(
        path: &Path,
        empty: fn() -> T,
        parse: impl Fn(&str) -> Result<ParsedContent<T>, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        let file = path.display().to_string();
        Self::open_with(vec![path.to_owned()], Tolerance::Lines, move |texts| {
            if !lists_no_keys(&texts[0]) {
                return parse(&texts[0]);
            }
            tracing::warn!(file, "the file has no keys or users, so it grants no access");
            Ok(ParsedContent::complete(empty()))
        })
    }

    /// Reads several files and parses them together. `parse` receives their contents in the order of `paths`.
    pub(crate) fn open_all(
        paths: Vec<PathBuf>,
        parse: impl Fn(&[String]) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        Self::open_with(paths, Tolerance::Comments, move |texts| parse(texts).map(ParsedContent::complete))
    }

    /// Like [`Self::open_all`], but `parse` can report a problem together with a value.
    pub(crate) fn open_with(
        paths: Vec<PathBuf>,
        tolerance: Tolerance,
        parse: impl Fn(&[String]) -> Result<ParsedContent<T>, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        let (texts, stamps) = read_files(&paths, tolerance)?;
        let ParsedContent { value, skipped } = parse(&texts).map_err(|refusal| describe(&paths, refusal))?;
        let watched = Self {
            tolerance,
            parse: Box::new(parse),
            value: ArcSwap::from_pointee(value),
            loaded_bytes: AtomicU64::new(total_bytes(&texts)),
            trigger: Mutex::new(ReloadTrigger::new(paths.clone(), stamps)),
            status: ReloadStatus::default(),
            paths,
        };
        watched.record_load(skipped);
        Ok(Arc::new(watched))
    }

    /// Returns the last value that was parsed successfully.
    pub(crate) fn value(&self) -> arc_swap::Guard<Arc<T>> {
        self.value.load()
    }

    /// Returns the problem of the latest reload, if it had one.
    pub(crate) fn problem(&self) -> Option<String> {
        self.status.problem().map(|problem| problem.reason.clone())
    }

    fn poll_changes(&self) {
        let mut trigger = self.trigger.lock();
        match trigger.poll(&self.status, false) {
            FileState::NotDue => {}
            FileState::Unusable(reason) => self.record_failure(&reason),
            FileState::Due => {
                let read = read_files(&self.paths, self.tolerance);
                if trigger.confirm_read()
                    && let Err(reason) = read.and_then(|(texts, _)| self.replace_value(&texts))
                {
                    self.record_failure(&reason);
                }
            }
        }
    }

    fn replace_value(&self, texts: &[String]) -> Result<(), String> {
        let ParsedContent { value, skipped } =
            (self.parse)(texts).map_err(|refusal| describe(&self.paths, refusal))?;
        self.value.store(Arc::new(value));
        self.loaded_bytes.store(total_bytes(texts), Ordering::Relaxed);
        self.record_load(skipped);
        tracing::info!(file = %self.paths[0].display(), "file reloaded");
        Ok(())
    }

    fn record_load(&self, skipped: Option<Refusal>) {
        let Some(refusal) = skipped else { return self.status.record_success() };
        let reason = describe(&self.paths, refusal);
        if self.status.record_skipped_entries(&reason) {
            tracing::warn!(%reason, "unusable entries of a file are skipped");
        }
    }

    fn record_failure(&self, reason: &str) {
        if self.status.record_failure(reason) {
            let file = self.paths[0].display();
            tracing::warn!(%file, %reason, "the changed file cannot be used: the previous content stays in use");
        }
    }
}

impl<T: Send + Sync + 'static> Refreshable for WatchedFiles<T> {
    fn refresh_loop(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            // Inline certificates, of which there may be thousands, have no files to check.
            if self.paths.is_empty() {
                return;
            }
            loop {
                // Check the files before the first sleep, because they may have changed since the
                // configuration was compiled.
                let watched = Arc::clone(&self);
                let report = |reason: String| self.record_failure(&reason);
                poll_on_blocking_thread(move || watched.poll_changes(), report).await;
                tokio::time::sleep(LOOK).await;
            }
        })
    }

    fn status(&self) -> &ReloadStatus {
        &self.status
    }

    fn total_file_size(&self) -> Option<u64> {
        Some(self.loaded_bytes.load(Ordering::Relaxed))
    }
}

impl<T> fmt::Debug for WatchedFiles<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").field("paths", &self.paths).finish_non_exhaustive()
    }
}

fn read_files(paths: &[PathBuf], tolerance: Tolerance) -> Result<(Vec<String>, Vec<Option<Stamp>>), String> {
    let read = |path: &PathBuf| match named_file::read_with(path, FILE_BYTES_MAX, tolerance) {
        Ok((text, stamps)) => Ok((text, Some(stamps))),
        // Report the absolute path, because the operator's working directory differs from the node's.
        Err(error) => {
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            Err(format!("cannot read {}: {error}", absolute.display()))
        }
    };
    paths.iter().map(read).collect()
}

fn total_bytes(texts: &[String]) -> u64 {
    texts.iter().map(|text| text.len() as u64).sum()
}

/// Formats a problem with the content of files. It names the files but does not quote them.
fn describe(paths: &[PathBuf], (problem, suggestion): Refusal) -> String {
    let file = paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" and ");
    match suggestion {
        Some(suggestion) => format!("{file}: {problem} ({suggestion})"),
        None => format!("{file}: {problem}"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Polls the files repeatedly, because a change is loaded only once the file has stopped changing.
    fn poll_changes<T: Send + Sync + 'static>(watched: &WatchedFiles<T>) {
        (0..4).for_each(|_| watched.poll_changes());
    }

    fn open_number(path: &Path) -> Result<Arc<WatchedFiles<u32>>, String> {
        WatchedFiles::open_all(vec![path.to_owned()], |texts| {
            texts[0].trim().parse().map_err(|_| ("this is not a number".to_owned(), None))
        })
    }

    #[test]
    fn a_changed_file_is_reloaded_and_an_invalid_change_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n");
        let missing = open_number(&path).unwrap_err();
        assert!(missing.starts_with(&format!("cannot read {}: ", path.display())), "{missing}");
        fs::write(&path, "1").unwrap();
        let watched = open_number(&path).unwrap();
        let next = |text: &str| {
            fs::write(path.with_extension("new"), text).unwrap();
            fs::rename(path.with_extension("new"), &path).unwrap();
            poll_changes(&watched);
            **watched.value()
        };
        assert_eq!(next("2"), 2);
        assert_eq!(next("two"), 2);
        assert!(watched.problem().unwrap().contains("not a number"));
        assert_eq!(next("3"), 3);
        assert_eq!(watched.problem(), None);
        fs::remove_file(&path).unwrap();
        poll_changes(&watched);
        assert_eq!(**watched.value(), 3);
    }

    #[test]
    fn a_mounted_file_that_was_replaced_outside_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n");
        fs::write(&path, "1").unwrap();
        // Like a bind mount, an open descriptor still refers to the old file after it is replaced.
        let mount = fs::File::open(&path).unwrap();
        let mounted = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&mount));
        let watched = open_number(Path::new(&mounted)).unwrap();
        fs::write(path.with_extension("new"), "2").unwrap();
        fs::rename(path.with_extension("new"), &path).unwrap();
        poll_changes(&watched);
        assert!(watched.problem().unwrap().contains("restart the container"));
        assert_eq!(**watched.value(), 1);
    }

    #[test]
    fn files_that_change_together_are_all_read_again() {
        // The number of watched files, chosen to exceed the limit on concurrent file reads.
        const WATCHED_FILE_COUNT: usize = 300;
        let directory = tempfile::tempdir().unwrap();
        let paths: Vec<_> =
            (0..WATCHED_FILE_COUNT).map(|file| directory.path().join(file.to_string())).collect();
        let write = |text: &str| paths.iter().for_each(|path| fs::write(path, text).unwrap());
        write("1");
        let all: Vec<_> = paths.iter().map(|path| open_number(path).unwrap()).collect();
        write("22");
        let together = std::sync::Barrier::new(WATCHED_FILE_COUNT);
        std::thread::scope(|threads| {
            for watched in &all {
                threads.spawn(|| {
                    (0..3).for_each(|_| watched.poll_changes());
                    together.wait();
                    watched.poll_changes();
                });
            }
        });
        assert_eq!(all.iter().filter(|watched| **watched.value() == 22).count(), WATCHED_FILE_COUNT);
    }
}
