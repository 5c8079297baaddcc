//! Translates `types`, `default_type` and `expires` for a location that serves files.

use gogate_config::spec::Map;

use super::{NginxTranslator, scope::Scope};
use crate::{
    policies::{HeaderChanges, Policy},
    syntax::Directive,
    values::list_contains,
};

/// A `types` block with this many lines is nginx's own table, for which gogate's table stands.
const STOCK_TYPES_MIN: usize = 40;
/// The extensions of the files that browsers execute. Operators shorten `types` to prevent that.
const ACTIVE_EXTENSIONS: [&str; 10] =
    ["html", "htm", "xhtml", "svg", "xml", "rss", "atom", "js", "mjs", "cjs"];
const YEAR_SECONDS: u64 = 365 * 86_400;

fn is_stock_table(directive: &Directive) -> bool {
    match directive.name.as_str() {
        "include" => directive.argument(0).ends_with("mime.types"),
        name => name == "types" && directive.children().len() >= STOCK_TYPES_MIN,
    }
}

/// Parses a time of nginx, such as `30d` or `1h30m`.
fn parse_seconds(text: &str) -> Option<u64> {
    let units = [
        ("", 1),
        ("s", 1),
        ("m", 60),
        ("h", 3600),
        ("d", 86_400),
        ("w", 7 * 86_400),
        ("M", 30 * 86_400),
        ("y", YEAR_SECONDS),
    ];
    text.split_inclusive(|c: char| c.is_ascii_alphabetic()).try_fold(0_u64, |sum, part| {
        sum.checked_add(units.iter().find_map(|(unit, seconds)| {
            part.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(*seconds)
        })?)
    })
}

impl<'a> NginxTranslator<'a> {
    /// Returns the value of `files.media_types`.
    pub(super) fn translate_types(&mut self, scope: &Scope<'a>) -> Option<Map<String>> {
        let default = scope.last_directive_named("default_type");
        if let Some(default) = default.filter(|own| own.argument(0) != "application/octet-stream") {
            self.output.add_note(default.note("files of unknown types are application/octet-stream; set `Content-Type` with `response_headers`"));
        }
        let charset = scope.last_directive_named("charset");
        if let Some(charset) =
            charset.filter(|own| !list_contains("utf-8 utf8 off", &own.argument(0).to_ascii_lowercase()))
        {
            self.output.add_note(
                charset.note("text files are declared as UTF-8: name the encoding in `files.media_types`"),
            );
        }
        let level = scope
            .blocks
            .iter()
            .rposition(|block| block.iter().any(|one| one.name == "types" || is_stock_table(one)))?;
        let own: Vec<_> =
            scope.blocks[level].iter().filter(|one| one.name == "types" && !is_stock_table(one)).collect();
        let mut types = Map::new();
        // A file for `sites-enabled` adds its top-level types to the stock table, which nginx.conf includes.
        if level > 0 && !scope.blocks[level].iter().any(is_stock_table) {
            let default = default.map_or("application/octet-stream", |own| own.argument(0));
            types.extend(ACTIVE_EXTENSIONS.map(|extension| (extension.to_owned(), default.to_owned())));
            self.output.add_note(
                own.first()?
                    .note("pictures and other files that browsers do not execute keep their usual types"),
            );
        }
        for line in own.iter().flat_map(|types| types.children()) {
            types.extend(
                line.arguments.iter().map(|extension| (extension.to_ascii_lowercase(), line.name.clone())),
            );
        }
        (!types.is_empty()).then_some(types)
    }

    pub(super) fn translate_expires(&mut self, scope: &Scope<'a>) -> Option<Policy> {
        let expires = scope.last_directive_named("expires").filter(|own| own.argument(0) != "off")?;
        let value = match expires.argument(0) {
            "max" => Some(format!("max-age={}", 10 * YEAR_SECONDS)),
            time if time == "epoch" || time.starts_with('-') => Some("no-cache".to_owned()),
            time => parse_seconds(time).map(|seconds| format!("max-age={seconds}")),
        };
        let mut edit = HeaderChanges::default();
        match value {
            Some(value) => edit.set("Cache-Control", &value),
            None => self.output.add_note(expires.note("set `Cache-Control` with `response_headers`")),
        }
        edit.response_policy()
    }
}
