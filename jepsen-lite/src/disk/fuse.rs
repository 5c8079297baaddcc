//! The subset of the FUSE protocol 7.31 that a data directory needs. Layouts and constants follow
//! `linux/fuse.h`. A FUSE library would take longer to compile than all of jepsen-lite.
//!
//! The write-back cache is not enabled, so the kernel forwards every write immediately. The kernel handles
//! file locks itself. `sync_file_range` has no effect, as it guarantees no durability.

use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

use rustix::io::Errno;

use super::files::{Files, Inode, InodeKind};

const WRITE_BYTES_MAX: u32 = 128 << 10;

/// Maximum size of a FUSE request: the largest write plus its headers.
pub(super) const REQUEST_BYTES_MAX: usize = WRITE_BYTES_MAX as usize + 4096;

/// How many seconds the kernel may cache names and attributes. Caching is safe, because all changes go
/// through the mount.
const CACHE_TTL_S: u64 = 3600;

const LOOKUP: u32 = 1;
const FORGET: u32 = 2;
const GETATTR: u32 = 3;
const SETATTR: u32 = 4;
const MKDIR: u32 = 9;
const UNLINK: u32 = 10;
const RMDIR: u32 = 11;
const RENAME: u32 = 12;
const OPEN: u32 = 14;
const READ: u32 = 15;
const WRITE: u32 = 16;
const STATFS: u32 = 17;
const RELEASE: u32 = 18;
const FSYNC: u32 = 20;
const INIT: u32 = 26;
const OPENDIR: u32 = 27;
const READDIR: u32 = 28;
const RELEASEDIR: u32 = 29;
const FSYNCDIR: u32 = 30;
const CREATE: u32 = 35;
const INTERRUPT: u32 = 36;
const BATCH_FORGET: u32 = 42;

const FUSE_BIG_WRITES: u32 = 1 << 5;
const FATTR_SIZE: u32 = 1 << 3;
const FUSE_FSYNC_FDATASYNC: u32 = 1;

/// `fuse_open_out` without a handle or flags.
const OPEN_REPLY: [u8; 16] = [0; 16];

/// A FUSE request from the kernel.
pub(super) struct Request<'a> {
    opcode: u32,
    unique: u64,
    inode: Inode,
    body: &'a [u8],
}

impl<'a> Request<'a> {
    /// Reads `fuse_in_header`.
    pub(super) fn parse(bytes: &'a [u8]) -> Self {
        Self {
            opcode: u32_at(bytes, 4),
            unique: u64_at(bytes, 8),
            inode: u64_at(bytes, 16),
            body: &bytes[40..],
        }
    }

    pub(super) fn needs_response(&self) -> bool {
        !matches!(self.opcode, FORGET | BATCH_FORGET | INTERRUPT)
    }

    pub(super) fn is_sync(&self) -> bool {
        matches!(self.opcode, FSYNC | FSYNCDIR)
    }

    pub(super) fn is_data_sync(&self) -> bool {
        self.is_sync() && u32_at(self.body, 8) & FUSE_FSYNC_FDATASYNC != 0
    }

    /// Executes the request on `files` and returns the body of the response.
    pub(super) fn execute(&self, files: &mut Files) -> Result<Vec<u8>, Errno> {
        let Self { inode, body, .. } = *self;
        // Offset and size have the same positions in `fuse_read_in` and `fuse_write_in`.
        let offset = || u64_at(body, 8);
        let size = || u32_at(body, 16);
        let empty = |()| Vec::new();
        match self.opcode {
            INIT => Ok(encode_struct(&[], &[7, 31, WRITE_BYTES_MAX, FUSE_BIG_WRITES, 0, WRITE_BYTES_MAX])),
            LOOKUP => encode_entry(files, files.find(inode, name_at(body, 0))?),
            GETATTR | SETATTR => {
                if self.opcode == SETATTR && u32_at(body, 0) & FATTR_SIZE != 0 {
                    files.resize(inode, u64_at(body, 16) as usize)?;
                }
                Ok([encode_struct(&[CACHE_TTL_S], &[0, 0]), encode_attributes(files, inode)?].concat())
            }
            MKDIR => {
                let directory = files.create(inode, name_at(body, 8), InodeKind::Directory)?;
                encode_entry(files, directory)
            }
            CREATE => {
                let file = files.create(inode, name_at(body, 16), InodeKind::File)?;
                Ok([&encode_entry(files, file)?[..], &OPEN_REPLY].concat())
            }
            UNLINK | RMDIR => files.remove(inode, name_at(body, 0)).map(empty),
            // Renames across directories are unsupported, because gogate does not use them.
            RENAME if u64_at(body, 0) != inode => Err(Errno::XDEV),
            RENAME => {
                let from = name_at(body, 8);
                files.rename(inode, from, name_at(body, 8 + from.len() + 1)).map(empty)
            }
            OPEN | OPENDIR => Ok(OPEN_REPLY.to_vec()),
            RELEASE | RELEASEDIR => Ok(Vec::new()),
            READ => files.read(inode, offset() as usize, size() as usize).map(<[u8]>::to_vec),
            WRITE => {
                files.write(inode, offset() as usize, &body[40..]).map(|()| encode_struct(&[], &[size(), 0]))
            }
            READDIR => encode_directory_entries(files, inode, offset(), size() as usize),
            FSYNC | FSYNCDIR => files.sync(inode).map(empty),
            // Return a `fuse_kstatfs` for a disk that is never full.
            STATFS => Ok(encode_struct(&[1 << 30; 5], &[4096, 255, 4096, 0, 0, 0, 0, 0, 0, 0])),
            _ => Err(Errno::NOSYS),
        }
    }

    /// Encodes a response as a `fuse_out_header` followed by the body.
    pub(super) fn response(&self, result: Result<Vec<u8>, Errno>) -> Vec<u8> {
        let error = result.as_ref().err().map_or(0, |error| -error.raw_os_error());
        let body = result.unwrap_or_default();
        let length = 16 + body.len() as u32;
        [&length.to_ne_bytes()[..], &error.to_ne_bytes(), &self.unique.to_ne_bytes(), &body].concat()
    }
}

/// Encodes the `fuse_entry_out` of an inode.
fn encode_entry(files: &Files, inode: Inode) -> Result<Vec<u8>, Errno> {
    Ok([encode_struct(&[inode, 0, CACHE_TTL_S, CACHE_TTL_S], &[0, 0]), encode_attributes(files, inode)?]
        .concat())
}

/// Encodes the `fuse_attr` of an inode, with root as the owner and all timestamps zero.
fn encode_attributes(files: &Files, inode: Inode) -> Result<Vec<u8>, Errno> {
    let (mode, size) = match files.size(inode) {
        Err(Errno::ISDIR) => (0o040_700, 0),
        size => (0o100_600, size? as u64),
    };
    Ok(encode_struct(&[inode, size, size.div_ceil(512), 0, 0, 0], &[0, 0, 0, mode, 1, 0, 0, 0, 4096, 0]))
}

/// Encodes a `fuse_dirent` for each entry after the offset `after`. Inode numbers serve as offsets, because
/// they stay valid when other entries are removed.
fn encode_directory_entries(
    files: &Files,
    directory: Inode,
    after: u64,
    bytes_max: usize,
) -> Result<Vec<u8>, Errno> {
    let mut names: Vec<_> =
        files.directory_entries(directory)?.iter().filter(|(_, inode)| **inode > after).collect();
    names.sort_by_key(|(_, inode)| **inode);
    let mut listing = Vec::new();
    for (name, inode) in names {
        let mut entry = encode_struct(&[*inode, *inode], &[name.len() as u32, 0]);
        entry.extend(name.as_bytes());
        entry.resize(entry.len().next_multiple_of(8), 0);
        if listing.len() + entry.len() > bytes_max {
            break;
        }
        listing.extend(entry);
    }
    Ok(listing)
}

/// Encodes a FUSE structure as its 64-bit fields followed by its 32-bit fields.
fn encode_struct(wide: &[u64], narrow: &[u32]) -> Vec<u8> {
    let wide = wide.iter().flat_map(|field| field.to_ne_bytes());
    wide.chain(narrow.iter().flat_map(|field| field.to_ne_bytes())).collect()
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_ne_bytes(*bytes[at..].first_chunk().expect("the kernel sends whole requests"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_ne_bytes(*bytes[at..].first_chunk().expect("the kernel sends whole requests"))
}

fn name_at(bytes: &[u8], at: usize) -> &OsStr {
    OsStr::from_bytes(bytes[at..].split(|byte| *byte == 0).next().unwrap_or_default())
}
