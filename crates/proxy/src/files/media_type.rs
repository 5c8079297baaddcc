//! Media types by file extension. The table is built in, so that all nodes agree regardless of their system.

use std::{collections::BTreeMap, fs::File, os::unix::fs::FileExt};

use gogate_config::header_text::utf8_header_value;
use http::HeaderValue;

const CHECKED_BYTES: usize = 32 << 10;

pub(super) const HTML: &str = "text/html; charset=utf-8";

/// Returns the media type of a file. `configured` has the route's own types by extension.
/// `may_be_utf_8` is called only for text. Text in another encoding gets no charset, so that the file's own declaration applies.
pub(super) fn for_path(
    path: &[u8],
    configured: &BTreeMap<String, String>,
    may_be_utf_8: impl FnOnce() -> bool,
) -> HeaderValue {
    let extension =
        memchr::memrchr(b'.', path).map(|dot| path[dot + 1..].to_ascii_lowercase()).unwrap_or_default();
    let own = str::from_utf8(&extension)
        .ok()
        .and_then(|extension| utf8_header_value(configured.get(extension)?).ok());
    own.unwrap_or_else(|| {
        let declared = built_in(&extension);
        HeaderValue::from_static(
            declared.strip_suffix("; charset=utf-8").filter(|_| !may_be_utf_8()).unwrap_or(declared),
        )
    })
}

/// Returns whether the start of a file is valid UTF-8. This blocks.
pub(super) fn starts_with_utf_8(file: &File) -> bool {
    let mut start = vec![0; CHECKED_BYTES];
    let length = file.read_at(&mut start, 0).unwrap_or(0);
    // The last character may continue after the checked bytes.
    str::from_utf8(&start[..length])
        .err()
        .is_none_or(|error| error.error_len().is_none() && length == CHECKED_BYTES)
}

fn built_in(extension: &[u8]) -> &'static str {
    match extension {
        b"html" | b"htm" => HTML,
        b"css" => "text/css; charset=utf-8",
        b"js" | b"mjs" | b"cjs" => "text/javascript; charset=utf-8",
        b"txt" | b"log" => "text/plain; charset=utf-8",
        b"md" => "text/markdown; charset=utf-8",
        b"csv" => "text/csv; charset=utf-8",
        b"ics" => "text/calendar; charset=utf-8",
        b"vtt" => "text/vtt; charset=utf-8",
        b"json" | b"map" => "application/json",
        b"jsonld" => "application/ld+json",
        b"webmanifest" => "application/manifest+json",
        b"wasm" => "application/wasm",
        b"xml" | b"xsl" => "application/xml",
        b"xhtml" => "application/xhtml+xml",
        b"atom" => "application/atom+xml",
        b"rss" => "application/rss+xml",
        b"yaml" | b"yml" => "application/yaml",
        b"pdf" => "application/pdf",
        b"rtf" => "application/rtf",
        b"doc" => "application/msword",
        b"xls" => "application/vnd.ms-excel",
        b"ppt" => "application/vnd.ms-powerpoint",
        b"docx" => "application/vnd.openxmlformats-officedocument.wordprocessingml.document",
        b"xlsx" => "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
        b"pptx" => "application/vnd.openxmlformats-officedocument.presentationml.presentation",
        b"odt" => "application/vnd.oasis.opendocument.text",
        b"ods" => "application/vnd.oasis.opendocument.spreadsheet",
        b"odp" => "application/vnd.oasis.opendocument.presentation",
        b"epub" => "application/epub+zip",
        b"zip" => "application/zip",
        b"gz" | b"tgz" => "application/gzip",
        b"zst" => "application/zstd",
        b"tar" => "application/x-tar",
        b"apk" => "application/vnd.android.package-archive",
        b"m3u8" => "application/vnd.apple.mpegurl",
        b"mpd" => "application/dash+xml",
        b"svg" => "image/svg+xml",
        b"png" => "image/png",
        b"apng" => "image/apng",
        b"jpg" | b"jpeg" => "image/jpeg",
        b"gif" => "image/gif",
        b"webp" => "image/webp",
        b"avif" => "image/avif",
        b"jxl" => "image/jxl",
        b"bmp" => "image/bmp",
        b"tif" | b"tiff" => "image/tiff",
        b"ico" => "image/x-icon",
        b"woff" => "font/woff",
        b"woff2" => "font/woff2",
        b"ttf" => "font/ttf",
        b"eot" => "application/vnd.ms-fontobject",
        b"otf" => "font/otf",
        b"mp3" => "audio/mpeg",
        b"m4a" => "audio/mp4",
        b"aac" => "audio/aac",
        b"ogg" | b"oga" | b"opus" => "audio/ogg",
        b"wav" => "audio/wav",
        b"flac" => "audio/flac",
        b"mp4" | b"m4v" => "video/mp4",
        b"webm" => "video/webm",
        b"ogv" => "video/ogg",
        b"mov" => "video/quicktime",
        b"ts" => "video/mp2t",
        b"gltf" => "model/gltf+json",
        b"glb" => "model/gltf-binary",
        _ => "application/octet-stream",
    }
}
