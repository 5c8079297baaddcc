//! Tests the directives that change a request's path, after which the original may select another location.

use gogate_import::Format::{Caddy, Nginx};

use super::{
    assert_translation, caddy_config, nginx_config,
    php::{FRONT, RUN, assert_routes, site},
};

fn php_site(locations: &str) -> String {
    site(&format!(r"{locations} {FRONT} location ~ \.php$ {{ {RUN} }}"))
}

#[test]
fn a_rewrite_selects_another_route() {
    let text = php_site(
        r"rewrite ^/\.(?!well-known) /error last;
          location /api/ { rewrite ^/api/v1/(.*) /old.php?u=$1; rewrite ^/api/(.*) /new.php?u=$1; }
          location /staff/ { allow 10.0.0.1; deny all; try_files _ /staff.php$is_args$args; }",
    );
    let expected = [
        ("/.env", "follow /error?{query}"),
        ("/api/v1/a", "follow {uri} +path"),
        ("/staff/a", "follow /staff.php?{query} +clients"),
    ];
    assert_routes(Nginx, &text, &expected);
}

#[test]
fn a_rewrite_fails_closed_if_the_next_route_would_treat_it_differently() {
    for directives in [
        "rewrite ^/(.*) /app/$1 last;",
        "if ($request_uri = /new) { return 301 /old; } location /old { rewrite ^ /new last; }",
        "set $t ''; location /old { set $t a; rewrite ^ /new last; } location /new { proxy_pass http://a:1/$t; }",
        "location /old { rewrite ^ /new; return 403; }",
    ] {
        assert_routes(Nginx, &nginx_config(directives), &[("/old", "503")]);
    }
}

#[test]
fn missing_files_reach_a_script_with_captures_or_an_error_script() {
    let text = php_site(
        r"error_page 403 404 = /error.php; location /private/ { deny all; } location /media/ { }
          location /static/ { if (!-f $request_filename) { rewrite ^/static/(v1/)?(.*)$ /make.php?f=$2 last; } }",
    );
    let expected = [
        ("/private/a", "follow /error.php"),
        ("/media/a", "php /srv [index.php] /error.php"),
        ("/static/a.css", "php /srv [] /make.php +query"),
    ];
    assert_routes(Nginx, &text, &expected);
}

#[test]
fn try_files_may_look_elsewhere_than_at_the_path() {
    let text = r"server { root /srv; location @app { proxy_pass http://a:1; client_max_body_size 1k; }
        location @page { rewrite ^/(.*)$ / break; }
        location / { try_files /public/$uri @app; }
        location /room/ { try_files $uri @page; }
        location /upload { client_max_body_size 9m; try_files /dev/null @app; }
        location /docs/ { try_files $uri $uri.html =404; }
        location ~ ^/f/(.*) { try_files /files/$1 =404; } }";
    let expected =
        ["root: /srv/public", "fallback: /index.html", "9MiB", "pages: true", "/files/${1}", "!status: 503"];
    assert_translation(Nginx, text, &expected);
}

#[test]
fn proxy_pass_builds_its_path_and_query_from_captures() {
    let text = nginx_config("location ~ ^/u/(.*) { proxy_pass http://a:1/users/$1?v=2&$args; }");
    assert_translation(Nginx, &text, &["/users/${1}", "v=2", "!keep_query", "!by hand"]);
    assert_translation(Nginx, &text.replace("&$args", ""), &["keep_query: false"]);
}

#[test]
fn caddy_rewrites_and_redirects_with_captures() {
    let matcher = "@old path_regexp old ^/old/(.*)$\n";
    assert_translation(
        Caddy,
        &caddy_config(&format!("{matcher}rewrite @old /new?id={{re.old.1}}")),
        &["id=${1}", "!by hand"],
    );
    let redirect = caddy_config(&format!("{matcher}redir @old https://b.test/new/{{re.1}}"));
    assert_translation(Caddy, &redirect, &["https://b.test{path}", "/new/${1}", "!by hand"]);
    assert_routes(
        Caddy,
        &caddy_config("rewrite /secret /403\nrespond /403 403"),
        &[("/secret", "403"), ("/", "service a-1")],
    );
}

#[test]
fn common_variations_of_a_php_site_need_no_503() {
    let text = site(&format!(
        r"location / {{ try_files /maintenance.html $uri @app; }}
          location ~* ^(?!/admin).+\.css$ {{ expires 1d; }}
          location ~ \.php$ {{ try_files $uri @app; {RUN} }}
          location @app {{ fastcgi_pass a:1; fastcgi_param SCRIPT_FILENAME /srv/index.php; fastcgi_param QUERY_STRING q=$uri&$args; }}"
    ));
    assert_translation(
        Nginx,
        &text,
        &["q=${0}", "does not look for /maintenance.html", "a missing script gets 404", "!status: 503"],
    );
    let assets = nginx_config("index index.php index.html; location /static/ { alias /srv/static/; }");
    assert_routes(
        Nginx,
        &assets,
        &[("/static/a.css", "files /srv/static/ [index.html] +path"), ("/static/a.php", "404")],
    );
}

#[test]
fn a_test_of_the_request_uri_fails_closed_if_a_query_could_change_its_result() {
    let routes = |test: &str, expected: &[(&str, &str)]| assert_routes(Nginx, &php_site(test), expected);
    let start_page = ("/", "php /srv [index.php] /index.php");
    routes(
        "if ($request_uri ~ ^/api/.*delete) { return 403; }",
        &[("/api/delete", "403"), ("/api/x", "503"), start_page],
    );
    routes("if ($request_uri !~ ^/status$) { return 403; }", &[("/", "403"), ("/status", "503")]);
    routes(r"if ($request_uri ~ ^/index\.php$) { return 301 /; }", &[start_page]);
    assert_translation(
        Nginx,
        &nginx_config("if ($request_uri = /old) { return 301 /; }"),
        &["includes the query"],
    );
    assert_translation(Nginx, &nginx_config("if ($request_uri ~ ^/old) { return 403; }"), &["!by hand"]);
}

#[test]
fn a_server_may_test_for_missing_files_itself() {
    let text = site(&format!(
        r"if (!-e $request_filename) {{ rewrite ^ /index.php last; }} location ~ \.php$ {{ {RUN} }}"
    ));
    assert_routes(Nginx, &text, &[("/missing", "php /srv [index.php] /index.php")]);
}

#[test]
fn a_fallback_page_does_not_inherit_the_caching_of_assets() {
    let text = "server { root /srv; location / { try_files $uri /index.html; expires 1y; } location = /index.html { expires -1; } }";
    assert_translation(Nginx, text, &["!max-age", "Cache-Control is left out"]);
}

#[test]
fn a_maintenance_file_and_access_rules_that_spread_to_files_get_notes() {
    let maintenance = nginx_config("if (-f /srv/maintenance.html) { return 503; }");
    assert_translation(Nginx, &maintenance, &["not translated: if (-f", "!status: 503"]);
    let text =
        site("location / { try_files $uri @app; } location @app { deny 10.0.0.1; proxy_pass http://a:1; }");
    assert_translation(Nginx, &text, &["also apply to these files"]);
}

#[test]
fn a_rewrite_drops_its_first_slash_before_a_capture_that_has_one() {
    for (rewrite, expected) in [
        (r"^(/a|/b)/x /$1/run.php", r#"with: "${1}/run.php""#),
        (r"^/(a|b)/x /$1/run.php", r#"with: "/${1}/run.php""#),
        (r"^/old(/a)?$ /$1", r#"with: "/${1}""#),
    ] {
        assert_translation(Nginx, &php_site(&format!("rewrite {rewrite} last;")), &[expected]);
    }
}

#[test]
fn a_redirecting_rewrite_keeps_the_added_headers() {
    let text =
        "server { add_header Strict-Transport-Security max-age=60; rewrite ^ https://a.example permanent; }";
    assert_translation(
        Nginx,
        text,
        &["Strict-Transport-Security", "policies: [response-headers]", "!by hand"],
    );
}

#[test]
fn the_result_of_a_server_rewrite_is_not_rewritten_again() {
    let text = php_site(r"rewrite ^(/a|/b)/.* /$1/run.php last;");
    assert_translation(Nginx, &text, &["!by hand"]);
    assert_routes(
        Nginx,
        &text,
        &[("/a/x", "follow {uri} +path"), ("/b/run.php", "php /srv [] /no-fallback.php")],
    );
}
