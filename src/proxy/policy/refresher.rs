//! Reloads changed files and fetches key sets in the background.
//!
//! One thread per node, started on demand, runs a task for each [`Refreshable`] of the active routing table.
//! Requests never wait for a file. A failed refresh is logged and leaves the previous value in use.

use std::{
    collections::HashMap,
    fmt,
    future::Future,
    io,
    path::{Path, PathBuf},
    pin::Pin,
    sync::Arc,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
};

use crate::config::{
    Refusal,
    named_file::{self, FileChangeDebouncer, LOOK, LOST_ITS_NAME, Stamp},
};

/// The maximum size of a watched file.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// A value that a background task refreshes.
pub(crate) trait Refreshable: fmt::Debug + Send + Sync {
    /// Returns the refresh loop, which runs until its task is aborted.
    fn refresh_loop(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    /// Returns the total size of the source files, or `None` if there are none or one is unreadable.
    fn total_file_size(&self) -> Option<u64> {
        None
    }
}

/// The handle of the refresh thread, which stops when the handle is dropped.
#[derive(Debug)]
pub(crate) struct FileRefresher {
    /// The watched files and JWKS sources that the background thread reloads.
    all: watch::Sender<Vec<Arc<dyn Refreshable>>>,
}

/// A group of files and the last value that was parsed from them.
pub(crate) struct WatchedFiles<T> {
    paths: Vec<PathBuf>,
    parse: Box<ParseFn<T>>,
    value: ArcSwap<T>,
    stamps: ArcSwap<Vec<Option<Stamp>>>,
    changing: Mutex<FileChangeDebouncer>,
    problem: ArcSwapOption<String>,
}

type ParseFn<T> = dyn Fn(&[String]) -> Result<T, Refusal> + Send + Sync;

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

impl<T: Send + Sync + 'static> WatchedFiles<T> {
    /// Reads and parses one file.
    pub(crate) fn open(
        path: &Path,
        parse: impl Fn(&str) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        Self::open_all(vec![path.to_owned()], move |texts| parse(&texts[0]))
    }

    /// Reads several files and parses them together. `parse` receives their contents in the order of `paths`.
    pub(crate) fn open_all(
        paths: Vec<PathBuf>,
        parse: impl Fn(&[String]) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        let (texts, stamps) = read_files(&paths)?;
        let value = parse_files(&paths, &texts, &parse)?;
        Ok(Arc::new(Self {
            paths,
            parse: Box::new(parse),
            value: ArcSwap::from_pointee(value),
            stamps: ArcSwap::from_pointee(stamps),
            changing: Mutex::default(),
            problem: ArcSwapOption::empty(),
        }))
    }

    /// Returns the last value that was parsed successfully.
    pub(crate) fn value(&self) -> arc_swap::Guard<Arc<T>> {
        self.value.load()
    }

    /// Returns the error if the latest reload failed. [`Self::value`] then still returns the last valid
    /// value.
    pub(crate) fn problem(&self) -> Option<Arc<String>> {
        self.problem.load_full()
    }

    fn poll_changes(&self) {
        let before = self.stamps.load_full();
        let now: Vec<_> = self.paths.iter().map(|path| named_file::stamp(path)).collect();
        if !self.changing.lock().is_done(&before, &now) {
            return;
        }
        if let Some(index) = (0..now.len()).find(|index| Stamp::lost_its_name(before[*index], now[*index])) {
            let reason = format!("{}: {LOST_ITS_NAME}", self.paths[index].display());
            tracing::warn!(%reason, "cannot reload a replaced file: the previous content stays in use");
            self.stamps.store(Arc::new(now));
            return self.problem.store(Some(Arc::new(reason)));
        }
        let (stamps, value) = match read_files(&self.paths) {
            Ok((texts, stamps)) => (stamps, parse_files(&self.paths, &texts, &self.parse)),
            // A file cannot be read. Clear the stored file metadata, so that later polls retry the read
            // without logging the error again.
            Err(reason) => (vec![None; self.paths.len()], Err(reason)),
        };
        let is_reported = stamps == *before;
        self.stamps.store(Arc::new(stamps));
        match value {
            Ok(value) => {
                self.value.store(Arc::new(value));
                self.problem.store(None);
                tracing::info!(file = %self.paths[0].display(), "file reloaded");
            }
            Err(reason) => {
                if !is_reported {
                    tracing::warn!(%reason, "the changed file cannot be used: the previous content stays in use");
                }
                self.problem.store(Some(Arc::new(reason)));
            }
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
                // configuration was compiled. Use a blocking thread, so that a hung file system does not
                // delay other files.
                let watched = Arc::clone(&self);
                if let Err(error) = tokio::task::spawn_blocking(move || watched.poll_changes()).await {
                    tracing::error!(file = %self.paths[0].display(), %error, "a file could not be checked for changes: the previous content stays in use");
                }
                tokio::time::sleep(LOOK).await;
            }
        })
    }

    fn total_file_size(&self) -> Option<u64> {
        self.stamps.load().iter().map(|stamps| stamps.map(|stamps| stamps.bytes)).sum()
    }
}

impl<T> fmt::Debug for WatchedFiles<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").field("paths", &self.paths).finish_non_exhaustive()
    }
}

fn read_files(paths: &[PathBuf]) -> Result<(Vec<String>, Vec<Option<Stamp>>), String> {
    let read = |path: &PathBuf| match named_file::read(path, FILE_BYTES_MAX) {
        Ok((text, stamps)) => Ok((text, Some(stamps))),
        // Report the absolute path, because the operator's working directory differs from the node's.
        Err(error) => {
            let absolute = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            Err(format!("cannot read {}: {error}", absolute.display()))
        }
    };
    paths.iter().map(read).collect()
}

/// Parses the files' contents. An error names the files but does not quote them.
fn parse_files<T>(paths: &[PathBuf], texts: &[String], parse: &ParseFn<T>) -> Result<T, String> {
    let file = paths.iter().map(|path| path.display().to_string()).collect::<Vec<_>>().join(" and ");
    parse(texts).map_err(|(problem, suggestion)| match suggestion {
        Some(suggestion) => format!("{file}: {problem} ({suggestion})"),
        None => format!("{file}: {problem}"),
    })
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// Polls the files repeatedly, because a change is loaded only once the file has stopped changing.
    fn poll_changes<T: Send + Sync + 'static>(watched: &WatchedFiles<T>) {
        (0..4).for_each(|_| watched.poll_changes());
    }

    fn parse_number(text: &str) -> Result<u32, Refusal> {
        text.trim().parse().map_err(|_| ("this is not a number".to_owned(), Some("write one".to_owned())))
    }

    #[test]
    fn a_changed_file_is_reloaded_and_an_invalid_change_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n");
        let missing = WatchedFiles::open(&path, parse_number).unwrap_err();
        assert!(missing.starts_with(&format!("cannot read {}: ", path.display())), "{missing}");
        fs::write(&path, "1").unwrap();
        let watched = WatchedFiles::open(&path, parse_number).unwrap();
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
        let watched = WatchedFiles::open(Path::new(&mounted), parse_number).unwrap();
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
        let all: Vec<_> = paths.iter().map(|path| WatchedFiles::open(path, parse_number).unwrap()).collect();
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
