//! Classifies nginx directives. An unlisted directive might restrict access, so it makes its locations fail
//! closed.

use crate::{
    syntax::{Directive, KEY_VALUE_BLOCK_NAMES},
    values::list_contains,
};

/// Directives that restrict access, and are marked where they become a policy.
pub(super) const ACCESS_RULES: &str = "allow auth_basic auth_request deny limit_req";

/// Settings that are marked when a location to which they apply has been translated.
pub(super) const LOCATION_SETTINGS: &str = "\
    add_header alias autoindex client_max_body_size default_type fastcgi_hide_header fastcgi_param fastcgi_pass \
    fastcgi_read_timeout fastcgi_split_path_info index proxy_hide_header proxy_pass proxy_read_timeout \
    proxy_set_header proxy_ssl_name proxy_ssl_trusted_certificate proxy_ssl_verify root try_files";

/// Other directives that do not make a location fail closed, but get a note unless the translation marks them.
const OTHER_SIGNIFICANT_DIRECTIVES: &str = "\
    auth_basic_user_file auth_request_set break fastcgi_bind fastcgi_cache fastcgi_catch_stderr fastcgi_ignore_headers \
    fastcgi_next_upstream_ fastcgi_pass_header fastcgi_store if internal listen location log_by_ proxy_next_upstream_ proxy_pass_header \
    proxy_pass_request_body proxy_ssl_certificate_ proxy_ssl_crl proxy_store return rewrite server server_name set set_real_ip_from \
    ssl_certificate_by_ ssl_client_hello_by_ ssl_reject_handshake ssl_verify_client";

/// Directives that get no note, because they only tune performance or have no effect on requests by themselves. The
/// lists above take precedence over the prefixes in this list.
const TUNING_DIRECTIVES: &str = "\
    map match proxy_ssl_ real_ip_ ssl_ upstream geo geoip2 geoip_ js_import js_path js_set \
    limit_conn_zone limit_conn_status limit_conn_log_level limit_req_ lua_ map_hash_ split_clients userid_ valid_referers \
    absolute_redirect access_log aio auth_delay brotli_ charset_ chunked_transfer_encoding client_body_ client_header_ connection_pool_size \
    expires error_log etag fastcgi_ gzip_ http2_ http3_ if_modified_since ignore_invalid_headers keepalive_ \
    large_client_header_buffers lingering_ log_ max_ranges merge_slashes open_file_cache_ output_buffers port_in_redirect \
    postpone_output proxy_buffer_size proxy_buffering proxy_buffers proxy_busy_buffers_size proxy_cache_ \
    proxy_connect_timeout proxy_force_ranges proxy_headers_hash_ proxy_http_version proxy_ignore_client_abort \
    proxy_limit_rate proxy_max_temp_file_size proxy_no_cache proxy_request_buffering proxy_send_ \
    proxy_socket_keepalive proxy_store_ proxy_temp_ quic_ recursive_error_pages request_pool_size reset_timedout_connection \
    resolver resolver_timeout rewrite_log scgi_ send_lowat send_timeout sendfile_ server_name_in_redirect server_names_hash_ \
    server_tokens slice subrequest_output_buffer_size tcp_nodelay tcp_nopush types types_hash_ underscores_in_headers uwsgi_ \
    variables_hash_ vhost_traffic_status_zone zstd_ autoindex_ gunzip_ proxy_intercept_errors";

/// The directives of an `upstream` block that become part of its service, or only tune performance.
const UPSTREAM_DIRECTIVES: &str = "hash ip_hash least_conn random server zone";

/// The directives of the `events` block.
const EVENT_DIRECTIVES: &str = "accept_mutex_ debug_connection multi_accept use worker_";

/// nginx directives that cannot be translated but do not restrict access. The import reports them to the
/// operator, and their locations still serve requests.
pub(super) const NOTE_ONLY_DIRECTIVES: &str = "\
    add_after_body add_before_body add_trailer error_page health_check limit_rate limit_rate_after mirror \
    mirror_request_body more_clear_headers more_set_headers proxy_bind proxy_cookie_ proxy_ignore_headers \
    proxy_redirect ssi_ sub_filter_ exit_worker_by_ init_by_ init_worker_by_";

/// Top-level directives that do not affect the `http` block.
pub(super) const PROCESS_DIRECTIVES: &str = "daemon debug_points env events load_module lock_file master_process pcre_jit pid rtmp \
    thread_pool timer_resolution user worker_ working_directory";

fn is_significant(name: &str) -> bool {
    [ACCESS_RULES, LOCATION_SETTINGS, OTHER_SIGNIFICANT_DIRECTIVES]
        .iter()
        .any(|list| list_contains(list, name))
}

/// Returns whether a location with this directive can serve requests.
pub(super) fn is_harmless(name: &str) -> bool {
    is_significant(name) || is_tuning(name)
}

/// Marks the directives that need no note wherever they are used. `parent` is the name of their block, and is empty at
/// the top level.
pub(super) fn mark_dropped_directives(directives: &[Directive], parent: &str) {
    for directive in directives {
        let name = directive.name.as_str();
        let is_dropped = match parent {
            "" => list_contains(PROCESS_DIRECTIVES, name) && name != "rtmp",
            "events" => list_contains(EVENT_DIRECTIVES, name),
            "upstream" => list_contains(UPSTREAM_DIRECTIVES, name),
            _ => false,
        };
        if is_dropped || is_tuning(name) || is_ignorable(directive) {
            directive.mark();
        }
        if list_contains(KEY_VALUE_BLOCK_NAMES, name) || matches!(name, "geoip2" | "match") {
            directive.children().iter().for_each(Directive::mark_with_block);
        } else {
            mark_dropped_directives(directive.children(), name);
        }
    }
}

/// Returns whether a directive is dropped without a note.
pub(super) fn is_tuning(name: &str) -> bool {
    list_contains(TUNING_DIRECTIVES, name)
        && !is_significant(name)
        && !matches!(
            name,
            "fastcgi_pass_request_body" | "fastcgi_pass_request_headers" | "scgi_pass" | "uwsgi_pass"
        )
        && !name.starts_with("proxy_ssl_verify_by_")
}

/// Returns whether a directive runs a script that can reject a client before nginx selects a location.
pub(super) fn is_server_script(name: &str, is_tls: bool) -> bool {
    list_contains("server_rewrite_by_", name)
        || is_tls && list_contains("ssl_certificate_by_ ssl_client_hello_by_", name)
}

/// Returns whether a directive can be ignored: an `include` of a stock nginx or certbot file,
/// `ssl_verify_client off`, or `proxy_redirect off` or `default`.
pub(super) fn is_ignorable(directive: &Directive) -> bool {
    let ends = ["_params", "mime.types", "options-ssl-nginx.conf"];
    match directive.name.as_str() {
        "include" => ends.iter().any(|end| directive.argument(0).ends_with(end)),
        "ssl_verify_client" => directive.argument(0) == "off",
        name => name == "proxy_redirect" && list_contains("off default", directive.argument(0)),
    }
}
