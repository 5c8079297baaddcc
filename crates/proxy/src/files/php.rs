//! Recognizes PHP scripts in the paths of a route with `php`.

use std::{io, sync::Arc};

use gogate_config::document::is_servable_path;
use percent_encoding::percent_decode_str;

use super::tree::{FileTree, TreeEntry, join};
use crate::upstream::fastcgi::variables::Script;

/// The extensions of files with PHP source code, which are never served.
const SOURCE_EXTENSIONS: [&str; 11] =
    ["php", "phtml", "phar", "phps", "pht", "php3", "php4", "php5", "php6", "php7", "php8"];

/// Returns whether a file may run. The comparison is exact, because the upload filters of applications may compare so.
pub(super) fn is_script(path: &[u8]) -> bool {
    path.ends_with(b".php")
}

/// Returns whether a file has source code. The comparison ignores case, because the file system may do so.
pub(super) fn is_source(path: &[u8]) -> bool {
    let extension = memchr::memrchr(b'.', path).map(|dot| &path[dot + 1..]);
    extension
        .is_some_and(|own| SOURCE_EXTENSIONS.iter().any(|source| own.eq_ignore_ascii_case(source.as_bytes())))
}

pub(super) fn script(tree: &dyn FileTree, path: &[u8], path_info: Box<[u8]>) -> Arc<Script> {
    Arc::new(Script {
        root: tree.directory().into(),
        name: [b"/", path].concat().into(),
        path_info,
        is_remote: false,
    })
}

/// Returns the existing script with which the percent-encoded `path` begins, and the rest of the path, which may have any names.
pub(super) fn find_script<'p>(
    tree: &dyn FileTree,
    path: &'p str,
) -> io::Result<Option<(Arc<Script>, &'p str)>> {
    let (mut file, mut end) = (Vec::new(), 0);
    for segment in path.split('/').skip(1) {
        let name: Vec<u8> = percent_decode_str(segment).collect();
        if name.contains(&b'/') || !is_servable_path(&name) {
            break;
        }
        (file, end) = (join(&file, &name), end + 1 + segment.len());
        if !is_script(&name) {
            continue;
        }
        match tree.open(&file)? {
            Some(TreeEntry::Script) => {
                return Ok(Some((
                    script(tree, &file, percent_decode_str(&path[end..]).collect()),
                    &path[end..],
                )));
            }
            Some(TreeEntry::Directory) => {}
            Some(TreeEntry::File(_)) | None => break,
        }
    }
    Ok(None)
}
