//! The `format` file, which records the newest format in a data directory.
//!
//! [`Formats::admit`] is called before anything is written to the log or a snapshot. It rejects an
//! unsupported format, and records a newer one durably first. The file therefore never lags behind the data,
//! and [`Formats::open`] can refuse an older build before that build touches the store.
//!
//! The file is text with a checksum. A missing file means the oldest format.

use std::{
    io,
    path::{Path, PathBuf},
};

use parking_lot::Mutex;

use super::{
    checked_text::{append_checksum_line, verify_checksum_line},
    codec::OLDEST,
    disk::disk,
    error::StorageError,
};
use crate::BUILD;

const FILE_NAME: &str = "format";

/// The newest format that a node supports, and the newest one in its data directory.
#[derive(Debug)]
pub struct Formats {
    path: PathBuf,
    understood: u8,
    recorded: Mutex<u8>,
}

impl Formats {
    /// Reads the `format` file, and refuses a directory whose format is newer than `understood` or too old.
    pub fn open(data_dir: &Path, understood: u8) -> Result<Self, StorageError> {
        let path = data_dir.join(FILE_NAME);
        let recorded = match disk().read(&path) {
            Ok(bytes) => {
                let damaged = |problem| StorageError::Damaged { path: path.clone(), problem };
                let text = verify_checksum_line(&bytes).map_err(damaged)?;
                let (format, build) = parse_format_and_build(text)
                    .ok_or_else(|| damaged(format!("unexpected content `{text}`")))?;
                if !(OLDEST..=understood).contains(&format) {
                    let advice = match format < OLDEST {
                        true => "upgrade through a build that understands both".to_owned(),
                        false => format!("install gogate {build} or newer"),
                    };
                    return Err(StorageError::Refused {
                        path: data_dir.to_owned(),
                        problem: format!(
                            "it has format {format}, written by gogate {build}, and this build ({BUILD}) understands formats {OLDEST} to {understood}: {advice}; nothing was changed"
                        ),
                    });
                }
                format
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => OLDEST,
            Err(source) => return Err(StorageError::Io { path, source }),
        };
        Ok(Self { path, understood, recorded: Mutex::new(recorded) })
    }

    /// Returns the newest storage format version that this node supports.
    pub fn understood(&self) -> u8 {
        self.understood
    }

    /// Checks that `format` is supported and records it durably. Call this before writing data in that
    /// format.
    pub fn admit(&self, format: u8) -> Result<(), StorageError> {
        if format > self.understood {
            let problem = format!(
                "the cluster writes format {format}, and this build ({BUILD}) understands formats {OLDEST} to {}: install a newer gogate; nothing of it was written",
                self.understood
            );
            return Err(StorageError::Refused { path: self.path.clone(), problem });
        }
        let mut recorded = self.recorded.lock();
        if format > *recorded {
            let text = append_checksum_line(&format!("format {format}, written by gogate {BUILD}"));
            disk().replace(&self.path, text.as_bytes())?;
            *recorded = format;
        }
        Ok(())
    }
}

fn parse_format_and_build(text: &str) -> Option<(u8, &str)> {
    let (format, build) = text.strip_prefix("format ")?.split_once(", written by gogate ")?;
    Some((format.parse().ok()?, build))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_recorded_format_locks_out_builds_that_do_not_support_it() {
        let directory = tempfile::tempdir().unwrap();
        let formats = Formats::open(directory.path(), 8).unwrap();
        formats.admit(OLDEST).unwrap();
        assert!(!directory.path().join(FILE_NAME).exists(), "the oldest format needs no file");
        formats.admit(7).unwrap();
        formats.admit(5).unwrap();
        let refused = formats.admit(9).unwrap_err().to_string();
        assert!(refused.contains("format 9") && refused.contains("2 to 8"), "{refused}");
        drop(formats);
        assert_eq!(Formats::open(directory.path(), 7).unwrap().understood(), 7);
        let refused = Formats::open(directory.path(), 6).unwrap_err().to_string();
        for fragment in
            ["format 7", "2 to 6", &format!("install gogate {BUILD} or newer"), "nothing was changed"]
        {
            assert!(refused.contains(fragment), "{refused}");
        }
    }

    #[test]
    fn any_bit_flip_or_truncation_is_detected() {
        let directory = tempfile::tempdir().unwrap();
        Formats::open(directory.path(), 8).unwrap().admit(7).unwrap();
        let path = directory.path().join(FILE_NAME);
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 0x10;
            for content in [&damaged[..], &intact[..at]] {
                fs::write(&path, content).unwrap();
                let found = Formats::open(directory.path(), 8);
                assert!(matches!(found, Err(StorageError::Damaged { .. })), "at {at}: {found:?}");
            }
        }
    }
}
