//! Detects with inotify that a program has changed a file and has not closed it yet.
//!
//! A command such as `render > keys` leaves the file empty for as long as it runs, and an empty file revokes
//! all keys. Writers on other machines of a network file system cause no events, and inotify may be
//! unavailable. No writer is detected in those cases.

use std::{collections::BTreeMap, mem::MaybeUninit, os::fd::OwnedFd, path::PathBuf, sync::LazyLock};

use parking_lot::Mutex;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};

/// One instance serves the whole process, because Linux allows a user only 128 of them by default.
static INOTIFY: LazyLock<Option<OwnedFd>> =
    LazyLock::new(|| inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok());

/// The watched files by watch descriptor. All watches of one inode have the same descriptor.
static FILES: Mutex<BTreeMap<i32, WatchedInode>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct WatchedInode {
    watch_count: usize,
    has_open_writer: bool,
}

/// Watches the files that some paths referred to when it was created, until it is dropped.
#[derive(Debug)]
pub(super) struct WriterWatch {
    descriptors: Vec<i32>,
}

impl WriterWatch {
    pub(super) fn new(paths: &[PathBuf]) -> Self {
        let events = WatchFlags::MODIFY | WatchFlags::CLOSE_WRITE;
        // Add the watches before taking the lock, because resolving a path blocks if its file system hangs.
        let watch = |path: &PathBuf| inotify::add_watch(INOTIFY.as_ref()?, path.as_path(), events).ok();
        let descriptors: Vec<i32> = paths.iter().filter_map(watch).collect();
        let mut files = FILES.lock();
        for descriptor in &descriptors {
            files.entry(*descriptor).or_default().watch_count += 1;
        }
        Self { descriptors }
    }

    pub(super) fn has_open_writer(&self) -> bool {
        let mut files = FILES.lock();
        apply_queued_events(&mut files);
        self.descriptors
            .iter()
            .filter_map(|descriptor| files.get(descriptor))
            .any(|file| file.has_open_writer)
    }
}

impl Drop for WriterWatch {
    fn drop(&mut self) {
        let Some(instance) = INOTIFY.as_ref() else { return };
        let mut files = FILES.lock();
        for descriptor in &self.descriptors {
            let Some(file) = files.get_mut(descriptor) else { continue };
            file.watch_count -= 1;
            if file.watch_count == 0 {
                files.remove(descriptor);
                // Ignore a failure, because the kernel has already removed the watch of a deleted file.
                let _ = inotify::remove_watch(instance, *descriptor);
            }
        }
    }
}

fn apply_queued_events(files: &mut BTreeMap<i32, WatchedInode>) {
    let Some(instance) = INOTIFY.as_ref() else { return };
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(instance, &mut buffer);
    while let Ok(event) = reader.next() {
        if event.events().contains(ReadFlags::QUEUE_OVERFLOW) {
            // The events of closed files may be among those that were lost.
            files.values_mut().for_each(|file| file.has_open_writer = false);
        } else if let Some(file) = files.get_mut(&event.wd()) {
            file.has_open_writer = event.events().contains(ReadFlags::MODIFY);
        }
    }
}
