//! Tests that an imported PHP site runs only the scripts that the original runs, and serves no PHP source.

use gogate_config::spec::{MatchSpec, RouteSpec};
use gogate_import::Format;
use regex::Regex;

use super::{assert_translation, import, source, validation_problems};

pub(super) const RUN: &str =
    "fastcgi_pass unix:/run/fpm.sock; fastcgi_param SCRIPT_FILENAME $document_root$fastcgi_script_name;";
const SPLIT: &str = r"fastcgi_split_path_info ^(.+?\.php)(/.*)$;";
pub(super) const FRONT: &str = "location / { try_files $uri $uri/ /index.php?$args; }";

pub(super) fn site(locations: &str) -> String {
    format!("server {{ root /srv; index index.php; {locations} }}")
}

/// Returns the precedence of a route for `path`, or `None` if the route does not match.
fn precedence(when: &MatchSpec, path: &str) -> Option<(u8, usize)> {
    let is_match = |regex: &String| Regex::new(&format!("^(?:{regex})$")).unwrap().is_match(path);
    if when.not.iter().any(|not| not.path.as_deref() == Some(path) || not.path_regex.iter().any(is_match)) {
        return None;
    }
    match (&when.path, &when.path_prefix, &when.path_regex) {
        (Some(own), ..) => (own == path).then_some((3, 0)),
        (_, Some(prefix), _) => {
            format!("{path}/").starts_with(&format!("{prefix}/")).then_some((2, prefix.len()))
        }
        (.., Some(regex)) => is_match(regex).then_some((1, 0)),
        _ => Some((0, 0)),
    }
}

/// Summarizes a route, as in `php /srv [index.php] /index.php +login`.
fn summary(route: &RouteSpec) -> String {
    let action = match (&route.files, &route.respond) {
        (Some(files), _) => {
            let kind = if files.php.is_some() { "php" } else { "files" };
            let index = files.index.as_ref().map(|names| format!("[{}]", names.join(" ")));
            let words = [
                Some(kind.into()),
                files.root.clone(),
                index,
                files.fallback.clone(),
                files.fallback_service.clone(),
            ];
            words.into_iter().flatten().collect::<Vec<_>>().join(" ")
        }
        (_, Some(respond)) => respond.status.unwrap().to_string(),
        _ if route.follow_redirect == Some(true) => {
            format!("follow {}", route.redirect.clone().unwrap().to.unwrap())
        }
        _ => format!("service {}", route.service.as_deref().unwrap_or_default()),
    };
    route.policies.iter().fold(action, |text, policy| format!("{text} +{policy}"))
}

/// Asserts that the document is valid, and that each path selects a route with the expected summary.
#[track_caller]
pub(super) fn assert_routes(format: Format, text: &str, expected: &[(&str, &str)]) {
    let yaml = import(format, text);
    assert_eq!(validation_problems(&yaml), [""; 0], "{yaml}");
    let translation =
        gogate_import::import(format, &[source("f", text)], &|_, _| Err("none".into())).unwrap();
    for (path, expected) in expected {
        let ranked =
            translation.document.routes.iter().rev().filter_map(|route| {
                Some((precedence(&route.r#match.clone().unwrap_or_default(), path)?, route))
            });
        let actual = ranked.max_by_key(|(rank, _)| *rank).map_or("404".into(), |(_, route)| summary(route));
        assert_eq!(actual, *expected, "{path}\n{yaml}");
    }
}

#[test]
fn a_front_controller_site_runs_scripts_and_index_scripts() {
    let text = site(&format!(
        r"{FRONT} location ~^/media/(.*)$ {{ alias /var/media/$1; }}
        location ~ \.php$ {{ {RUN} }} location ~* \.(css|png)$ {{ }}"
    ));
    assert_translation(Format::Nginx, &text, &["protocol: fastcgi", "SERVER_SOFTWARE: nginx", "!by hand"]);
    assert_routes(
        Format::Nginx,
        &text,
        &[
            ("/", "php /srv [index.php] /index.php"),
            ("/admin/", "php /srv [index.php] /index.php"),
            ("/2024/title", "php /srv [index.php] /index.php"),
            ("/index.php/2024/title", "php /srv [] /index.php"),
            ("/login.php", "php /srv [] /no-fallback.php"),
            ("/login.php/more", "follow /index.php?{query}"),
            ("/login.php/more.php", "404"),
            ("/login.php/a.css", "files /srv"),
            ("/media/a.png", "files /var/media [] +path"),
            ("/media/a.php", "404"),
            ("/media/a.PHTML", "404"),
        ],
    );
}

#[test]
fn well_known_paths_stay_open_before_another_regular_expression() {
    let text = r"server { root /srv; location ~ /\.(?!well-known).* { deny all; } location ~* \.(css|js)$ { root /assets; } }";
    assert_translation(Format::Nginx, text, &["!by hand"]);
    assert_routes(
        Format::Nginx,
        text,
        &[
            ("/.well-known/acme-challenge/token", "files /srv"),
            ("/.well-known/a.css", "files /assets"),
            ("/shop/.well-known/token", "files /srv"),
            ("/.git/.well-known/token", "403"),
            ("/.well-known/.secret", "403"),
            ("/a/.git/a.css", "403"),
        ],
    );
}

#[test]
fn a_denied_script_runs_under_no_other_path() {
    let text = site(&format!(
        r"{FRONT} location = /setup.php {{ deny all; }} location ~* /uploads/.*\.php$ {{ deny all; }}
        location ~ \.php$ {{ try_files $uri =404; {RUN} }}"
    ));
    assert_routes(
        Format::Nginx,
        &text,
        &[
            ("/setup.php", "403"),
            ("/setup.php/", "follow /index.php?{query}"),
            ("/setup.php/a.php", "404"),
            ("/uploads/a.php", "403"),
            ("/uploads/a.php/b", "follow /index.php?{query}"),
            ("/uploads/", "php /srv [] /index.php"),
            ("/a/uploads/b/", "php /srv [] /index.php"),
            ("/admin/", "php /srv [index.php] /index.php"),
        ],
    );
}

#[test]
fn a_site_with_one_internal_script_runs_no_other_script() {
    let text = site(&format!(r"{FRONT} location ~ ^/index\.php(/|$) {{ {SPLIT} {RUN} internal; }}"));
    assert_translation(Format::Nginx, &text, &["!by hand"]);
    assert_routes(
        Format::Nginx,
        &text,
        &[
            ("/", "php /srv [index.php] /index.php"),
            ("/tools/", "php /srv [] /index.php"),
            ("/index.php", "404"),
            ("/index.php/a", "404"),
            ("/tools/index.php", "404"),
        ],
    );
}

#[test]
fn access_rules_of_a_script_apply_to_its_fallback_and_its_directory() {
    let login = "auth_basic a; auth_basic_user_file /a;";
    let text = site(&format!(r"{FRONT} location ~ \.php$ {{ {login} {RUN} }}"));
    assert_routes(Format::Nginx, &text, &[("/a", "php /srv [index.php] /index.php +login")]);
    let text = site(&format!(
        r"{FRONT} location ~ ^/admin/.*\.php$ {{ {login} {RUN} }} location ~ \.php$ {{ {RUN} }}"
    ));
    assert_translation(Format::Nginx, &text, &["run no index script"]);
    assert_routes(
        Format::Nginx,
        &text,
        &[("/admin/", "php /srv [] /index.php"), ("/admin/a.php", "php /srv [] /no-fallback.php +login")],
    );
    let text = site(&format!(
        r"location = /index.php {{ {login} {RUN} }} location ~ \.php$ {{ try_files $uri /index.php; {RUN} }}"
    ));
    assert_routes(Format::Nginx, &text, &[("/a.php", "php /srv [] /no-fallback.php")]);
    let text = site(&format!(r"{FRONT} location = /index.php {{ deny all; }} location ~ \.php$ {{ {RUN} }}"));
    assert_routes(Format::Nginx, &text, &[("/a", "503")]);
}

#[test]
fn rewrites_of_a_named_location_become_fallbacks_with_a_query() {
    let text = format!(
        r"server {{ root /srv; index wiki.php; location ~ /(data/|conf/|install.php) {{ deny all; }}
        location ~ ^/lib.*\.(js|css)$ {{ }}
        location / {{ try_files $uri $uri/ @wiki; }}
        location @wiki {{
            rewrite ^/_media/(.*) /lib/fetch.php?media=$1 last;
            rewrite ^/_export/([^/]+)/(.*) /wiki.php?do=export_$1&id=$2 last;
            rewrite ^/(.*) /wiki.php?id=$1&$args last;
        }}
        location ~ \.php$ {{ try_files $uri $uri/ /wiki.php; {RUN} }} }}"
    );
    assert_translation(Format::Nginx, &text, &["media=${1}", "do=export_${1}&id=${2}", "!by hand"]);
    assert_routes(
        Format::Nginx,
        &text,
        &[
            ("/_media/a.png", "php /srv [wiki.php] /lib/fetch.php +query"),
            ("/_export/raw/a", "php /srv [wiki.php] /wiki.php +query-2"),
            ("/a:b", "php /srv [wiki.php] /wiki.php +query-3"),
            ("/lib/ajax.php", "php /srv [] /wiki.php"),
            ("/data/a.txt", "403"),
        ],
    );
}

#[test]
fn a_rewrite_with_a_look_ahead_selects_the_scripts_that_run_directly() {
    let text = site(&format!(
        r"index /index.php$request_uri; location / {{ try_files $uri $uri/ /index.php$request_uri; }}
        location ~ \.php(?:$|/) {{ rewrite ^/(?!index|dav|api\/v[12]) /index.php$request_uri;
            {SPLIT} try_files $fastcgi_script_name =404; {RUN} }}"
    ));
    assert_routes(
        Format::Nginx,
        &text,
        &[
            ("/dav.php/a/b.php", "php /srv [] /no-fallback.php"),
            ("/apps/a.php", "php /srv [] /no-fallback.php +path"),
            ("/apps/", "php /srv [] /index.php"),
        ],
    );
}

#[test]
fn a_location_that_only_runs_scripts_serves_no_files() {
    let text = site(&format!(r"location ~ \.php {{ if (!-f $request_filename) {{ return 404; }} {RUN} }}"));
    assert_routes(
        Format::Nginx,
        &text,
        &[("/a.php", "php /srv [] /no-fallback.php"), ("/a.php.bak", "503"), ("/a.php/b", "404")],
    );
}

#[test]
fn another_server_with_the_same_root_serves_no_php_source() {
    let text = "server { root /srv; } server { listen 81; location /app { fastcgi_pass a:1; } }";
    assert_translation(Format::Nginx, text, &["php-source", "status: 404"]);
    assert_translation(Format::Nginx, "server { root /srv; }", &["!php-source"]);
}

#[test]
fn a_fixed_script_becomes_a_service() {
    let fixed = "fastcgi_pass fpm:9000; fastcgi_param SCRIPT_FILENAME $document_root/index.php;";
    for locations in [
        format!("location / {{ try_files $uri @php; }} location @php {{ {fixed} }}"),
        format!("location / {{ try_files $uri /index.php; }} location = /index.php {{ {fixed} }}"),
    ] {
        assert_translation(Format::Nginx, &site(&locations), &["script: /srv/index.php", "!by hand"]);
        let expected = [("/a", "files /srv [] fpm-9000"), ("/a.php", "service fpm-9000")];
        assert_routes(Format::Nginx, &site(&locations), &expected);
    }
}

#[test]
fn fastcgi_settings_are_translated_or_named() {
    for (setting, expected) in [
        (
            "fastcgi_param APP_ENV prod; fastcgi_param HTTPS $https if_not_empty;",
            &["APP_ENV: prod", "!HTTPS"][..],
        ),
        ("fastcgi_param SCRIPT_FILENAME /app$fastcgi_script_name;", &["remote_root: /app", "root: /srv"]),
        ("fastcgi_param SCRIPT_FILENAME /app/$arg_script;", &["status: 503", "!php: "]),
        ("fastcgi_param HTTP_X_USER $ssl_client_s_dn;", &["remove: [x-user]", "has no variables"]),
        ("fastcgi_param PHP_ADMIN_VALUE open_basedir=$home;", &["status: 503", "!php: "]),
        (
            "fastcgi_read_timeout 300; fastcgi_hide_header X-Powered-By;",
            &["request: 300s", "remove: [X-Powered-By]"],
        ),
        ("fastcgi_cache pages;", &["not translated: fastcgi_cache", "php: "]),
        ("fastcgi_pass_request_headers off;", &["status: 503", "!php: "]),
    ] {
        assert_translation(
            Format::Nginx,
            &site(&format!(r"location ~ \.php$ {{ {RUN} {setting} }}")),
            expected,
        );
    }
}

#[test]
fn php_fastcgi_serves_files_only_with_a_file_server() {
    let caddy = |directives: &str| format!(":80 {{\nroot * /srv\n{directives}\n}}");
    let php = "php_fastcgi unix//run/fpm.sock";
    for (directives, expected) in [
        (format!("{php}\nfile_server"), &[("/a.css", "php /srv"), ("/a.php", "php /srv")][..]),
        (php.to_owned(), &[("/a.css", "service fpm-2"), ("/a.php", "php /srv"), ("/a/", "php /srv")]),
        (
            format!("{php} {{\nindex app.php\n}}\nfile_server"),
            &[("/a", "php /srv [app.php index.html] /app.php")],
        ),
        (
            format!("{php} {{\ntry_files {{path}} =404\n}}\nfile_server"),
            &[("/a", "php /srv [index.html] /no-fallback.php")],
        ),
        (
            format!("try_files {{path}} {{path}}/ /index.php?{{query}}\n{php}\nfile_server"),
            &[("/a", "php /srv")],
        ),
        (format!("{php} {{\nsplit .php5\n}}\nfile_server"), &[("/a.php5", "503")]),
        (format!("{php}\nfile_server {{\nroot /other\n}}"), &[("/a.css", "503")]),
        (
            "php_fastcgi /blog/* a:1\nfile_server".into(),
            &[("/blog/a.php", "php /srv"), ("/a.php", "404"), ("/a", "files /srv")],
        ),
    ] {
        assert_routes(Format::Caddy, &caddy(&directives), expected);
    }
    let options =
        caddy(&format!("{php} {{\nroot /app\nenv APP_ENV prod\nresolve_root_symlink\n}}\nfile_server"));
    assert_translation(Format::Caddy, &options, &["remote_root: /app", "APP_ENV: prod", "!by hand"]);
}

#[test]
fn caddys_fastcgi_transport_runs_a_fixed_or_the_requested_script() {
    let caddy = |matcher: &str, option: &str| {
        format!(
            ":80 {{\nroot * /srv\nreverse_proxy {matcher} a:1 {{\ntransport fastcgi {{\n{option}\n}}\n}}\n}}"
        )
    };
    let fixed = caddy("*", "env SCRIPT_FILENAME /app/run.php");
    assert_translation(Format::Caddy, &fixed, &["script: /app/run.php", "service: a-1", "!by hand"]);
    let expected = [("/a.php", "php /srv [] /no-fallback.php"), ("/a.css", "503")];
    assert_routes(Format::Caddy, &caddy("*", "split .php"), &expected);
}

#[test]
fn one_unusual_line_concerns_only_its_own_paths() {
    const USUAL: &str = "php /srv [index.php] /index.php";
    let cases: [(&str, &[(&str, &str)]); 8] = [
        ("absolute_redirect off;", &[]),
        (r"if ($request_uri ~ ^(.*)/old/(.*)) { return 301 $1/$2; }", &[("/a/old/b", "service  +rewrite")]),
        (
            r"location ~ /media/.*\.(?!png)\w+$ { deny all; }",
            &[
                ("/media/a.png", "php /srv [] /index.php"),
                ("/media/a.bak", "403"),
                ("/media/a.png.bak", "503"),
            ],
        ),
        (r"location ~ /(logs|(?<!ext/)core)/ { deny all; }", &[("/logs/a", "403"), ("/core/a", "503")]),
        (r"if (!-e $request_filename) { rewrite ^/(.+)-v1\.png$ /$1.png last; }", &[("/a-v1.png", "503")]),
        (r"rewrite ^/news/(\d+)$ /news.php?id=$1 last;", &[("/news/7", "follow {uri} +path")]),
        (
            r"rewrite ^/go/(\w+)$ /$1.php last; location = /setup.php { deny all; }",
            &[("/go/setup", "follow {uri} +path"), ("/setup.php", "403")],
        ),
        (
            r"location ~* (\.bak|~)$ { deny all; } location /media/ { location ~ \.zip$ { return 410; } }",
            &[("/media/a.bak", "403"), ("/media/a.zip", "410")],
        ),
    ];
    for (line, expected) in cases {
        let text = site(&format!(r"{line} {FRONT} location ~ \.php$ {{ {RUN} }}"));
        assert_routes(Format::Nginx, &text, &[&[("/", USUAL)], expected].concat());
    }
}

#[test]
fn the_start_page_runs_with_a_list_of_scripts_or_a_file_test() {
    let listed = site(&format!(r"location = /index.php {{ {RUN} }} location ~* ^.+\.php$ {{ return 403; }}"));
    assert_routes(
        Format::Nginx,
        &listed,
        &[("/", "php /srv [index.php] /no-fallback.php"), ("/other.php", "403")],
    );
    let test = "location / { if (!-e $request_filename) { rewrite ^(.*)$ /index.php?q=$1 last; } }";
    let tested = site(&format!(r"{test} location ~ \.php$ {{ {RUN} }}"));
    assert_routes(Format::Nginx, &tested, &[("/a", "php /srv [index.php] /index.php +query")]);
}

#[test]
fn the_start_page_runs_a_script_that_is_exempt_from_the_front_controller() {
    let text = site(&format!(
        r"location = / {{ }} {FRONT} location ~ \.php(?:$|/) {{ rewrite ^/(?!index|cron) /index.php$request_uri; {RUN} }}"
    ));
    assert_routes(Format::Nginx, &text, &[("/", "php /srv [index.php] /no-fallback.php")]);
}

#[test]
fn the_sites_of_a_wordpress_network_share_its_directories() {
    let rules = r"if (!-e $request_filename) { rewrite ^(/[^/]+)?(/wp-.*) $2 last; rewrite ^(/[^/]+)?(/.*\.php) $2 last; }";
    let text = site(&format!(r"{rules} {FRONT} location ~ \.php$ {{ {RUN} }}"));
    assert_translation(
        Format::Nginx,
        &text,
        &["also apply to existing files", "follow_redirect: true", "!status: 503"],
    );
    assert_routes(Format::Nginx, &text, &[("/wp-admin/", "php /srv [index.php] /index.php")]);
}

#[test]
fn a_directory_runs_its_index_script_if_a_list_of_scripts_names_it() {
    let text = site(&format!(
        r"location ~ ^/(index|js/index)\.php$ {{ {RUN} }} location ~ \.php$ {{ deny all; }} {FRONT}"
    ));
    assert_routes(
        Format::Nginx,
        &text,
        &[("/js/", "php /srv [index.php] /index.php"), ("/lib/", "php /srv [] /index.php")],
    );
}

#[test]
fn a_file_server_that_passes_requests_on_runs_only_the_listed_scripts() {
    let text = ":80 {\nroot * /srv\nroute {\n@files not path *.php\nfile_server @files {\npass_thru\n}
        @unlisted not path \\\n /index.php \\\r\n /cron.php\nrewrite @unlisted /index.php{path}\nphp_fastcgi app:9000\n}\n}";
    assert_routes(
        Format::Caddy,
        text,
        &[("/cron.php", "php /srv"), ("/a.css", "php /srv"), ("/lib/a.php", "php /srv +path")],
    );
}

#[test]
fn settings_that_an_index_or_a_fallback_loses_get_notes() {
    let text = site(&format!(r"{FRONT} location ~ \.php$ {{ {RUN} }}"));
    assert_translation(Format::Nginx, &text, &["X-Accel-Redirect"]);
    let text = "server { root /srv; location = /docs/index.html { add_header Cache-Control no-store; } }";
    assert_translation(Format::Nginx, text, &["the directory of the index file"]);
}

#[test]
fn a_path_behind_the_fallback_of_a_script_location_runs_that_fallback() {
    let text =
        site(&format!(r"location ~ \.php(/|$) {{ {SPLIT} try_files $uri /app.php$is_args$args; {RUN} }}"));
    assert_routes(
        Format::Nginx,
        &text,
        &[("/app.php/help", "php /srv [] /app.php"), ("/other.php/help", "follow /app.php?{query}")],
    );
}

#[test]
fn a_fallback_script_gets_the_lower_body_limit_of_both_locations() {
    for (files, scripts, expected) in [
        ("9m", "2m", "body-limit: { body_limit: 2MiB }"),
        ("1m", "9m", "body_limit: 1MiB"),
        ("2k", "9m", "body_limit: 2KiB"),
    ] {
        let text = site(&format!(
            r"client_max_body_size {files}; {FRONT} location ~ \.php$ {{ client_max_body_size {scripts}; {RUN} }}"
        ));
        assert_translation(Format::Nginx, &text, &[expected, "index: [index.php]", "!by hand"]);
    }
}

#[test]
fn try_files_keeps_the_index_script_of_php_fastcgi() {
    let text = ":80 {\nroot * /srv\ntry_files {path} {path}/ /main.php\nphp_fastcgi a:1 {\nindex main.php\n}\nfile_server\n}";
    assert_routes(Format::Caddy, text, &[("/", "php /srv [main.php index.html] /main.php")]);
}

#[test]
fn try_files_before_php_fastcgi_runs_the_fallback_for_a_path_behind_a_script() {
    let php = "root * /srv\ntry_files {path} {path}/ /index.php\nphp_fastcgi a:1\nfile_server";
    let text = format!(":80 {{\n{php}\n}}");
    assert_routes(Format::Caddy, &text, &[("/a.php", "php /srv"), ("/a.php/b", "php /srv +fallback")]);
    assert_translation(Format::Caddy, &text, &["with: /index.php", "!by hand"]);
    let text = format!(":80 {{\nhandle_path /app/* {{\n{php}\n}}\n}}");
    assert_translation(Format::Caddy, &text, &["runs a.php instead of the fallback", "!status: 503"]);
    let text = format!(":80 {{\nrespond /secret 403\n{php}\n}}");
    assert_translation(Format::Caddy, &text, &["refusals also apply to missing files"]);
}

#[test]
fn a_redirect_to_the_fallback_keeps_the_access_rules_of_its_location() {
    let text = site(&format!(
        r"location / {{ allow 10.0.0.1; deny all; try_files $uri /main.php; }} location ~ \.php$ {{ {RUN} }}"
    ));
    assert_routes(Format::Nginx, &text, &[("/a.php/b", "follow /main.php?{query} +clients")]);
}

#[test]
fn a_file_server_that_passes_requests_on_removes_the_slash_after_a_listed_script() {
    let text =
        ":80 {\nroot * /srv\nroute {\n@files not path /*.php /*.php/*\nfile_server @files {\npass_thru\n}
        @unlisted not path /index.php /index.php/* /api/run.php /api/run.php/*
        rewrite @unlisted /index.php{path}\nphp_fastcgi app:9000\n}\n}";
    assert_translation(Format::Caddy, text, &["status: 308", "!by hand"]);
    let expected =
        [("/api/run.php/", "service  +path"), ("/api/run.php/a", "php /srv"), ("/index.php/", "php /srv")];
    assert_routes(Format::Caddy, text, &expected);
}

#[test]
fn a_final_look_behind_excludes_the_paths_with_that_ending() {
    let text = r"server { root /srv; location ~ ^/media/.*(?<!\.png)$ { deny all; } }";
    assert_translation(Format::Nginx, text, &["!by hand"]);
    assert_routes(Format::Nginx, text, &[("/media/a.png", "files /srv"), ("/media/a.png.txt", "403")]);
    let text = site(&format!(r"location ~ /media/.*(?<!\.png)$ {{ }} {FRONT} location ~ \.php$ {{ {RUN} }}"));
    assert_routes(
        Format::Nginx,
        &text,
        &[("/admin/", "php /srv [index.php] /index.php"), ("/media/a.php", "404")],
    );
}

#[test]
fn two_expressions_without_a_common_form_are_combined_by_exclusion() {
    let text = ":80 {\nroot * /srv\n@private {\npath_regexp /data/\nnot path_regexp public\n}\nrespond @private 403\nfile_server\n}";
    assert_translation(Format::Caddy, text, &["!by hand"]);
    let expected = [
        ("/data/a", "403"),
        ("/public/data/a", "files /srv"),
        ("/data/public", "files /srv"),
        ("/a", "files /srv"),
    ];
    assert_routes(Format::Caddy, text, &expected);
    let text = r"server { root /srv; location ~ red { location ~ green { return 410; } location ~ blue { return 451; } return 403; } }";
    let expected = [
        ("/green/red", "410"),
        ("/blue/red/green", "410"),
        ("/blue/red", "451"),
        ("/red", "403"),
        ("/green", "files /srv"),
    ];
    assert_routes(Format::Nginx, text, &expected);
}

#[test]
fn excluded_paths_follow_a_rewrite_and_ignore_case_in_caddy() {
    let site = |directives: &str| format!(":80 {{\nroot * /srv\n{directives}\nfile_server\n}}");
    let private = "@private {\npath /data*\nnot path_regexp public\n}\nrespond @private 403";
    let text = site(&format!("handle_path /public/* {{\n{private}\n}}"));
    assert_routes(Format::Caddy, &text, &[("/public/data/a", "503")]);
    let text = site(&format!("rewrite /public /data/a\nrewrite /open /data/public\n{private}"));
    assert_routes(Format::Caddy, &text, &[("/public", "403"), ("/open", "files /srv +path")]);
    let text = site("@odd path_regexp a.*b|c\nhandle @odd {\nrespond /secret* 403\n}");
    assert_routes(Format::Caddy, &text, &[("/secret/c", "403"), ("/SECRET/c", "403")]);
}

#[test]
fn an_index_script_behind_an_http_service_causes_a_note() {
    let config = r"server { listen 80; root /srv; index index.php index.html; location / {} location ~ \.php$ { proxy_pass http://10.0.0.1:81; } }";
    assert_translation(Format::Nginx, config, &["do not reach the service that runs their index script"]);
}
