//! Reads how many datagrams the kernel has dropped because a socket's receive buffer was full.
//!
//! The counts come from `/proc`, because the socket options that report them need unsafe code.

use std::{
    cell::Cell,
    collections::HashMap,
    fs::File,
    io::{BufRead, BufReader},
    os::fd::AsFd,
};

/// The kernel's counts by inode, for the UDP sockets that have dropped any datagram.
#[derive(Debug, Default)]
pub(crate) struct Overflows(HashMap<u64, u32>);

impl Overflows {
    /// Reads the counts, which blocks for a time that grows with the number of sockets. Without `/proc`, the result is empty.
    pub(crate) fn read() -> Self {
        let files = ["/proc/self/net/udp", "/proc/self/net/udp6"]
            .into_iter()
            .filter_map(|path| File::open(path).ok());
        let lines = files.flat_map(|file| BufReader::new(file).lines().map_while(Result::ok));
        Self(lines.filter_map(|line| parse_line(&line)).filter(|(_, drops)| *drops > 0).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the drops of a socket since it was created.
    pub(crate) fn total(&self, socket: impl AsFd) -> u32 {
        rustix::fs::fstat(socket).ok().and_then(|status| self.0.get(&status.st_ino).copied()).unwrap_or(0)
    }

    /// Returns the drops of a socket beyond `counted`, and updates `counted`.
    pub(super) fn take_new(&self, socket: impl AsFd, counted: &Cell<u32>) -> u64 {
        // Concurrent scrapes can deliver an older count after a newer one.
        let total = self.total(socket).max(counted.get());
        u64::from(total - counted.replace(total))
    }
}

/// Returns the columns `inode` and `drops` of a socket's line, or `None` for the heading.
fn parse_line(line: &str) -> Option<(u64, u32)> {
    let mut columns = line.split_ascii_whitespace();
    Some((columns.nth(9)?.parse().ok()?, columns.nth(2)?.parse().ok()?))
}
