//! What policies know from elsewhere, kept fresh: files that change, keys that are fetched.
//!
//! Job: one thread a node, started when a table first has something to keep, holds a task for each [`Kept`] of the
//! table in force. Invariants: no request waits for a file, and none fetches; a file that does not come holds up no
//! other; a failed refresh keeps what is known and says so. Neighbours: [`Proxy`](crate::proxy::Proxy) owns it and
//! tells it what the table in force has, `policy` reads the values.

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
    named_file::{self, Changing, LOOK, LOST_ITS_NAME, Stamp},
};

/// A larger file is not a file of keys or users.
const FILE_BYTES_MAX: u64 = 4 << 20;

/// Something that a task keeps fresh.
pub(crate) trait Kept: fmt::Debug + Send + Sync {
    /// Runs until nobody needs it any more.
    fn keep(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>>;

    /// The size of the file that it is read from, if it is from one that can be read.
    fn file_bytes(&self) -> Option<u64> {
        None
    }
}

/// The thread; it ends when this is dropped.
#[derive(Debug)]
pub(crate) struct FileRefresher {
    /// The latest list is the only one that matters.
    all: watch::Sender<Vec<Arc<dyn Kept>>>,
}

/// Files that are used together, and what was last read of them.
pub(crate) struct Watched<T> {
    paths: Vec<PathBuf>,
    parse: Box<Parse<T>>,
    value: ArcSwap<T>,
    seen: ArcSwap<Vec<Option<Stamp>>>,
    changing: Mutex<Changing>,
    problem: ArcSwapOption<String>,
}

type Parse<T> = dyn Fn(&[String]) -> Result<T, Refusal> + Send + Sync;

// === impl FileRefresher ===

impl FileRefresher {
    pub(crate) fn start() -> io::Result<FileRefresher> {
        let (all, kept) = watch::channel(Vec::new());
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        std::thread::Builder::new()
            .name("refresher".into())
            .spawn(move || runtime.block_on(keep_all(kept)))?;
        Ok(FileRefresher { all })
    }

    /// From now on these are kept, and no others.
    pub(crate) fn keep(&self, all: Vec<Arc<dyn Kept>>) {
        self.all.send_replace(all);
    }
}

async fn keep_all(mut lists: watch::Receiver<Vec<Arc<dyn Kept>>>) {
    let mut tasks = JoinSet::new();
    let mut running: HashMap<usize, AbortHandle> = HashMap::new();
    while lists.changed().await.is_ok() {
        let list = lists.borrow_and_update().clone();
        let mut before = std::mem::take(&mut running);
        for kept in list {
            // A task holds its own, so no other has its address.
            let place = Arc::as_ptr(&kept).cast::<()>() as usize;
            let task = before.remove(&place).unwrap_or_else(|| tasks.spawn(kept.keep()));
            running.insert(place, task);
        }
        before.into_values().for_each(|gone| gone.abort());
        // Those that were aborted before.
        while tasks.try_join_next().is_some() {}
    }
}

// === impl Watched ===

impl<T: Send + Sync + 'static> Watched<T> {
    /// Reads the file.
    pub(crate) fn open(
        path: &Path,
        parse: impl Fn(&str) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        Self::open_all(vec![path.to_owned()], move |texts| parse(&texts[0]))
    }

    /// Reads the files, whose texts are understood together, in their order.
    pub(crate) fn open_all(
        paths: Vec<PathBuf>,
        parse: impl Fn(&[String]) -> Result<T, Refusal> + Send + Sync + 'static,
    ) -> Result<Arc<Self>, String> {
        let (texts, seen) = read(&paths)?;
        let value = understand(&paths, &texts, &parse)?;
        Ok(Arc::new(Self {
            paths,
            parse: Box::new(parse),
            value: ArcSwap::from_pointee(value),
            seen: ArcSwap::from_pointee(seen),
            changing: Mutex::default(),
            problem: ArcSwapOption::empty(),
        }))
    }

    /// What was last read.
    pub(crate) fn value(&self) -> arc_swap::Guard<Arc<T>> {
        self.value.load()
    }

    /// Why the current content of the files cannot be used. [`Self::value`] is then the previous one.
    pub(crate) fn problem(&self) -> Option<Arc<String>> {
        self.problem.load_full()
    }

    fn look(&self) {
        let before = self.seen.load_full();
        let now: Vec<_> = self.paths.iter().map(|path| named_file::stamp(path)).collect();
        if !self.changing.lock().is_done(&before, &now) {
            return;
        }
        if let Some(place) = (0..now.len()).find(|place| Stamp::lost_its_name(before[*place], now[*place])) {
            let reason = format!("{}: {LOST_ITS_NAME}", self.paths[place].display());
            tracing::warn!(%reason, "the previous content stays in use");
            self.seen.store(Arc::new(now));
            return self.problem.store(Some(Arc::new(reason)));
        }
        let (seen, value) = match read(&self.paths) {
            Ok((texts, seen)) => (seen, understand(&self.paths, &texts, &self.parse)),
            // What they say now is not known: they are read again at the next look, and reported once.
            Err(reason) => (vec![None; self.paths.len()], Err(reason)),
        };
        let is_known = seen == *before;
        self.seen.store(Arc::new(seen));
        match value {
            Ok(value) => {
                self.value.store(Arc::new(value));
                self.problem.store(None);
                tracing::info!(file = %self.paths[0].display(), "file reloaded");
            }
            Err(reason) => {
                if !is_known {
                    tracing::warn!(%reason, "the changed file cannot be used: the previous content stays in use");
                }
                self.problem.store(Some(Arc::new(reason)));
            }
        }
    }
}

impl<T: Send + Sync + 'static> Kept for Watched<T> {
    fn keep(self: Arc<Self>) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            loop {
                // First: the file may have changed since it was read for a table that came into force later.
                // On a thread of its own: a file system that does not respond holds up this file and no other.
                let watched = Arc::clone(&self);
                if let Err(error) = tokio::task::spawn_blocking(move || watched.look()).await {
                    tracing::error!(file = %self.paths[0].display(), %error, "a file could not be checked for changes");
                }
                tokio::time::sleep(LOOK).await;
            }
        })
    }

    fn file_bytes(&self) -> Option<u64> {
        self.seen.load().iter().map(|seen| seen.map(|seen| seen.bytes)).sum()
    }
}

impl<T> fmt::Debug for Watched<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watched").field("paths", &self.paths).finish_non_exhaustive()
    }
}

fn read(paths: &[PathBuf]) -> Result<(Vec<String>, Vec<Option<Stamp>>), String> {
    let read = |path: &PathBuf| match named_file::read(path, FILE_BYTES_MAX) {
        Ok((text, seen)) => Ok((text, Some(seen))),
        // A relative one is of the node's folder, not of whoever reads this.
        Err(error) => {
            let place = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            Err(format!("cannot read {}: {error}", place.display()))
        }
    };
    paths.iter().map(read).collect()
}

/// The reason names the files and repeats nothing of them.
fn understand<T>(paths: &[PathBuf], texts: &[String], parse: &Parse<T>) -> Result<T, String> {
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

    /// Looks until a change is used.
    fn look<T: Send + Sync + 'static>(watched: &Watched<T>) {
        (0..4).for_each(|_| watched.look());
    }

    fn number(text: &str) -> Result<u32, Refusal> {
        text.trim().parse().map_err(|_| ("this is not a number".to_owned(), Some("write one".to_owned())))
    }

    #[test]
    fn a_file_is_read_again_when_it_changes_and_kept_when_it_breaks() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("n");
        let missing = Watched::open(&path, number).unwrap_err();
        assert!(missing.starts_with(&format!("cannot read {}: ", path.display())), "{missing}");
        fs::write(&path, "1").unwrap();
        let watched = Watched::open(&path, number).unwrap();
        let next = |text: &str| {
            fs::write(path.with_extension("new"), text).unwrap();
            fs::rename(path.with_extension("new"), &path).unwrap();
            look(&watched);
            **watched.value()
        };
        assert_eq!(next("2"), 2);
        assert_eq!(next("two"), 2);
        assert!(watched.problem().unwrap().contains("not a number"));
        assert_eq!(next("3"), 3);
        assert_eq!(watched.problem(), None);
        fs::remove_file(&path).unwrap();
        look(&watched);
        assert_eq!(**watched.value(), 3);
    }

    #[test]
    fn a_mounted_file_that_was_replaced_outside_is_reported() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("n");
        fs::write(&path, "1").unwrap();
        // As a mount does, an open file leads to what has no name any more.
        let mount = fs::File::open(&path).unwrap();
        let mounted = format!("/proc/self/fd/{}", std::os::fd::AsRawFd::as_raw_fd(&mount));
        let watched = Watched::open(Path::new(&mounted), number).unwrap();
        fs::write(path.with_extension("new"), "2").unwrap();
        fs::rename(path.with_extension("new"), &path).unwrap();
        look(&watched);
        assert!(watched.problem().unwrap().contains("restart the container"));
        assert_eq!(**watched.value(), 1);
    }

    #[test]
    fn files_that_change_together_are_all_read_again() {
        // More than may be read at one time.
        const FILES: usize = 300;
        let folder = tempfile::tempdir().unwrap();
        let paths: Vec<_> = (0..FILES).map(|file| folder.path().join(file.to_string())).collect();
        let write = |text: &str| paths.iter().for_each(|path| fs::write(path, text).unwrap());
        write("1");
        let all: Vec<_> = paths.iter().map(|path| Watched::open(path, number).unwrap()).collect();
        write("22");
        let together = std::sync::Barrier::new(FILES);
        std::thread::scope(|threads| {
            for watched in &all {
                threads.spawn(|| {
                    (0..3).for_each(|_| watched.look());
                    together.wait();
                    watched.look();
                });
            }
        });
        assert_eq!(all.iter().filter(|watched| **watched.value() == 22).count(), FILES);
    }
}
