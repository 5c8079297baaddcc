//! Lists the Caddy directives that are dropped without a note, because they only tune performance, configure logs, or
//! have no effect on requests by themselves.

use crate::{syntax::Directive, values::list_contains};

/// The directives that are dropped in any block.
const DROPPED_EVERYWHERE: &str = "log_ map push skip_log timeouts vars";

/// The options of `reverse_proxy` and of its `transport` that are dropped.
pub(super) const DROPPED_PROXY_OPTIONS: &str = "buffer_requests compression dial_timeout expect_continue_timeout flush_interval \
    keepalive_ read_buffer request_buffers response_buffers stream_";

/// The name of a block, and the options that are dropped in it. The block of global options has no name.
const DROPPED_OPTIONS: [(&str, &str); 8] = [
    ("", "admin debug grace_period persist_config shutdown_delay skip_install_trust"),
    ("encode", "br gzip minimum_length zstd"),
    ("log", "exclude format hostnames include level no_hostname output sampling"),
    ("reverse_proxy", DROPPED_PROXY_OPTIONS),
    ("servers", "keepalive_ max_header_size name"),
    ("timeouts", "idle read_body read_header write"),
    ("tls", "alpn ciphers curves protocols"),
    ("transport", DROPPED_PROXY_OPTIONS),
];

/// Marks the dropped directives in `block` and in the blocks within it.
pub(super) fn mark_dropped_directives(block: &Directive) {
    let options =
        |name: &str| DROPPED_OPTIONS.iter().find(|(known, _)| *known == name).map(|(_, options)| *options);
    for directive in block.children() {
        let name = directive.name.as_str();
        if list_contains(DROPPED_EVERYWHERE, name)
            || list_contains(options(&block.name).unwrap_or_default(), name)
        {
            if options(name).is_some() { directive.mark() } else { directive.mark_with_block() }
        }
        mark_dropped_directives(directive);
    }
}
