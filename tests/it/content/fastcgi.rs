//! Tests FastCGI services, `files.php`, `files.fallback_service` and Unix sockets. `tests/e2e/test_php.py` uses the real php-fpm.

pub mod application;
mod internal_redirects;
mod spool;

use std::{
    fs,
    io::{Read, Write},
    net::TcpStream,
    os::unix::{fs::symlink, net::UnixListener},
    path::Path,
};

use gogate::config::check;
use serde_json::{Value, json};

use self::application::{CgiRequest, STDERR, STDOUT, output, records};
use crate::{
    authentication::keys_and_passwords::{BCRYPT_HASH, basic_auth_header},
    harness::{
        TestCluster,
        guarded::SecuredNode,
        upstream::{Gateway, Message, Peer, Upstream, eventually, yaml},
    },
};

const SOURCE: &str = "<?php $password = 'made-up';";

/// Responds with the variables and the length of the body, as JSON.
fn report(request: CgiRequest) -> Vec<u8> {
    let mut seen: Value = request.variables.into_iter().collect();
    seen["body"] = request.body.len().into();
    [records(STDERR, b"a warning"), output(format!("Content-Type: application/json\r\n\r\n{seen}"))].concat()
}

fn seen(response: &Message) -> Value {
    serde_json::from_slice(&response.body)
        .unwrap_or_else(|_| panic!("{} {}", response.start, response.text()))
}

fn start_gateway(service: &str, route: &str) -> Gateway {
    Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}\nservices: {{ app: {{ {service} }} }}\nroutes: [{{ name: r, {route} }}]"
    )))
}

fn write_files(root: &Path, paths: &[&str]) {
    for path in paths {
        fs::create_dir_all(root.join(path).parent().unwrap()).unwrap();
        fs::write(root.join(path), if path.to_lowercase().contains(".ph") { SOURCE } else { path }).unwrap();
    }
}

#[test]
fn a_script_receives_the_variables_of_cgi_and_no_forged_one() {
    let settings =
        "fastcgi: { script: /app/index.php, params: { SERVER_SOFTWARE: nginx, HTTP_X_STAGE: live } }";
    let gateway = start_gateway(
        &format!("endpoints: ['{}'], protocol: fastcgi, {settings}", application::start(report)),
        "service: app",
    );
    let (mut client, body) = (gateway.client(), "b".repeat(70_000));
    let lines = "Proxy: evil.test\r\nX-Stage: test\r\nX_Role: root\r\nX.Role: root\r\nCookie: a=1\r\nCookie: b=2\r\nTransfer-Encoding: chunked";
    client.send(&format!("POST /index.php/a%20b?c HTTP/1.1\r\nHost: shop.test:8080\r\n{lines}\r\n\r\n{:x}\r\n{body}\r\n0\r\n\r\n", body.len()));
    let seen = seen(&client.response());
    let expected = json!({
        "SCRIPT_FILENAME": "/app/index.php", "DOCUMENT_ROOT": "/app", "SCRIPT_NAME": "/index.php", "PATH_INFO": "/a b",
        "REQUEST_URI": "/index.php/a%20b?c", "QUERY_STRING": "c", "SERVER_NAME": "shop.test", "SERVER_PORT": "8080",
        "REMOTE_ADDR": "127.0.0.1", "CONTENT_LENGTH": "70000", "body": 70_000, "HTTP_COOKIE": "a=1; b=2", "HTTP_X_STAGE": "live",
        "SERVER_SOFTWARE": "nginx", "HTTP_PROXY": null, "HTTP_X_ROLE": null, "HTTP_X.ROLE": null, "HTTPS": null,
    });
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(&seen[name], value, "{name}");
    }
}

#[test]
fn a_response_that_breaks_off_is_a_502_or_is_incomplete() {
    let address = application::start(|request| match &*request.variables["PATH_INFO"] {
        "/nothing" => Vec::new(),
        "/http" => "HTTP/1.1 200 OK\r\n\r\n".into(),
        _ => records(STDOUT, b"\r\nhalf"),
    });
    let gateway = start_gateway(&format!("endpoints: ['{address}'], protocol: fastcgi"), "service: app");
    assert_eq!(gateway.client().get("/nothing").status(), 502);
    assert!(gateway.client().get("/http").text().contains("remove `protocol: fastcgi`"));
    assert!(!gateway.client().get("/half").whole);
}

#[test]
fn php_runs_existing_scripts_and_sends_missing_paths_to_the_front_controller() {
    let directory = tempfile::tempdir().unwrap();
    let (release, root) =
        (directory.path().canonicalize().unwrap().join("v1"), directory.path().join("current"));
    write_files(
        &release,
        &["index.php", "admin/index.php", "dav.php", "lib.php/page.php", "style.css", "uploads/photo.jpg"],
    );
    symlink(&release, &root).unwrap();
    symlink("photo.jpg", release.join("uploads/link.php")).unwrap();
    let service = format!("endpoints: ['{}'], protocol: fastcgi", application::start(report));
    let route = format!("files: {{ root: '{}', php: app }}", root.display());
    let gateway = start_gateway(&service, &route);
    for (path, script, path_info) in [
        ("/", "/index.php", None),
        ("/admin/", "/admin/index.php", None),
        ("/d%61v.php/.hidden/x.php", "/dav.php", Some("/.hidden/x.php")),
        ("/lib.php/page.php", "/lib.php/page.php", None),
        ("/2026/hello/", "/index.php", None),
        ("/uploads/", "/index.php", None),
        ("/uploads/photo.jpg/x.php", "/index.php", None),
        ("/uploads/link.php", "/index.php", None),
    ] {
        let seen = seen(&gateway.client().get(path));
        assert_eq!(seen["SCRIPT_FILENAME"], format!("{}{script}", release.display()), "{path}");
        assert_eq!(
            (seen["SCRIPT_NAME"].as_str(), seen["PATH_INFO"].as_str()),
            (Some(script), path_info),
            "{path}"
        );
    }
    assert_eq!(gateway.client().get("/style.css").text(), "style.css");
    assert_eq!(gateway.client().get("/admin?a").field("location"), Some("/admin/?a"));
    let remote = start_gateway(
        &format!("{service}, fastcgi: {{ remote_root: /var/www/ }}"),
        &route.replace("php: app", "php: app, fallback: /dav.php"),
    );
    assert_eq!(seen(&remote.client().get("/missing"))["SCRIPT_FILENAME"], "/var/www/dav.php");
}

#[test]
fn no_path_reveals_php_source() {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &["config.php", "OLD.PHP", "view.phtml", "note.txt", ".hidden.php"]);
    symlink("config.php", root.path().join("link.txt")).unwrap();
    symlink("config.php", root.path().join("note.txt.gz")).unwrap();
    let gateway = start_gateway(
        "protocol: fastcgi",
        &format!("files: {{ root: '{}', php: app, browse: true }}", root.path().display()),
    );
    for path in [
        "/config.php",
        "/config.php/",
        "/config%2Ephp",
        "//config.php",
        "/OLD.PHP",
        "/view.phtml",
        "/link.txt",
        "/note.txt",
        "/.hidden.php",
        "/",
    ] {
        let mut client = gateway.client();
        client.send(&format!("GET {path} HTTP/1.1\r\nHost: a\r\nAccept-Encoding: gzip\r\n\r\n"));
        let text = client.response().text();
        assert!(!text.contains("made-up") && !text.contains("config.php"), "{path}: {text}");
    }
}

#[test]
fn a_route_without_php_hides_the_source_of_the_scripts_that_others_run() {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &["blog/config.php", "blog/logo.txt", "shop/index.php", "examples/hello.php"]);
    symlink("blog/config.php", root.path().join("link.txt")).unwrap();
    let root = root.path().display();
    let gateway = start_gateway(
        &format!("protocol: fastcgi, fastcgi: {{ script: '{root}/shop/index.php' }}"),
        &format!(
            "files: {{ root: '{root}' }} }}, {{ name: blog, match: {{ host: blog.test }}, files: {{ root: '{root}/blog', php: app }}"
        ),
    );
    for (path, status) in [
        ("/blog/config.php", 404),
        ("/link.txt", 404),
        ("/shop/index.php", 404),
        ("/blog/logo.txt", 200),
        ("/examples/hello.php", 200),
    ] {
        assert_eq!(gateway.client().get(path).status(), status, "{path}");
    }
}

#[test]
fn the_source_is_hidden_if_the_fallback_service_knows_the_scripts_by_another_path() {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &["index.php", "logo.txt"]);
    let route = format!("files: {{ root: '{}', fallback_service: app }}", root.path().display());
    let gateway = start_gateway("protocol: fastcgi, fastcgi: { script: /app/public/index.php }", &route);
    assert_eq!(gateway.client().get("/logo.txt").text(), "logo.txt");
    assert!(!gateway.client().get("/index.php").text().contains("made-up"));
}

#[test]
fn fallback_service_receives_the_requests_that_no_file_answers() {
    let (root, service) = (tempfile::tempdir().unwrap(), Upstream::echo());
    write_files(root.path(), &["assets/app.js", ".env"]);
    let route = format!("files: {{ root: '{}', fallback_service: app }}", root.path().display());
    let gateway = start_gateway(&format!("endpoints: ['{}']", service.address), &route);
    assert_eq!(gateway.client().get("/assets/app.js").text(), "assets/app.js");
    for request in [
        "GET /",
        "GET /assets",
        "GET /assets/app.js/",
        "GET /.env",
        "GET /users?page=2",
        "DELETE /assets/app.js",
    ] {
        let mut client = gateway.client();
        client.send(&format!("{request} HTTP/1.1\r\nHost: a\r\n\r\n"));
        let echo = client.response().text();
        assert!(
            echo.starts_with(&format!("{request} HTTP/1.1")) && echo.contains("x-forwarded-for"),
            "{echo}"
        );
    }
}

#[test]
fn invalid_php_settings_are_explained() {
    for (service, files, problem) in [
        ("", "root: /srv, php: app", "does not use FastCGI"),
        ("protocol: fastcgi", "site: docs, php: app", "`php` and `site`"),
        ("", "root: /srv, fallback_service: other", "`other`"),
        ("fastcgi: { script: /a.php }", "root: /srv", "only `protocol: fastcgi`"),
        ("protocol: fastcgi, fastcgi: { script: a.php }", "root: /srv", "not an absolute path"),
        ("protocol: fastcgi, tls: {}", "root: /srv", "clear text"),
        ("endpoints: ['unix:fpm.sock']", "root: /srv", "write unix:/run/app.sock"),
    ] {
        let document =
            format!("services: {{ app: {{ {service} }} }}\nroutes: [{{ name: r, files: {{ {files} }} }}]");
        let problems = format!("{:?}", check::document(&document).unwrap_err());
        assert!(problems.contains(problem), "{problems}");
    }
}

#[test]
fn a_fastcgi_socket_passes_its_health_check_and_a_missing_one_gets_no_requests() {
    let directory = tempfile::tempdir().unwrap();
    let [live, missing] = ["live", "missing"].map(|name| directory.path().join(name).display().to_string());
    let listener = UnixListener::bind(&live).unwrap();
    let (sender, probes) = std::sync::mpsc::channel();
    application::serve(
        move || Ok(listener.accept()?.0),
        move |request| {
            drop(sender.send(request.variables["SCRIPT_NAME"].clone()));
            output("\r\npong")
        },
    );
    let service = format!(
        "endpoints: ['unix:{missing}', 'unix:{live}'], protocol: fastcgi, health_check: {{ path: /ping }}"
    );
    let gateway = start_gateway(&service, "service: app");
    assert_eq!(probes.recv_timeout(std::time::Duration::from_secs(30)).unwrap(), "/ping");
    for _ in 0..4 {
        assert_eq!(gateway.client().get("/").text(), "pong");
    }
}

#[test]
fn a_fastcgi_socket_receives_requests_of_every_size() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("app").display().to_string();
    let listener = UnixListener::bind(&socket).unwrap();
    application::serve(move || Ok(listener.accept()?.0), report);
    // Twenty of these variables do not fit into the socket's buffer.
    let value = "v".repeat(30_000);
    for count in [1, 20] {
        let params: Vec<_> = (1..=count).map(|number| format!("V{number}: {value}")).collect();
        let settings = format!("fastcgi: {{ params: {{ {} }} }}", params.join(", "));
        let gateway = start_gateway(
            &format!("endpoints: ['unix:{socket}'], protocol: fastcgi, {settings}"),
            "service: app",
        );
        let mut client = gateway.client();
        for length in [0, 10, 400_000] {
            client.send(&format!(
                "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: {length}\r\n\r\n{}",
                "b".repeat(length)
            ));
            let seen = seen(&client.response());
            assert_eq!(seen["body"], length);
            assert!((1..=count).all(|number| seen[format!("V{number}")] == value));
        }
    }
}

#[test]
fn a_unix_socket_carries_http_and_tcp() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("app.sock");
    let listener = UnixListener::bind(&path).unwrap();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            assert!(stream.read(&mut [0; 4096]).unwrap() > 0);
            stream.write_all(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\nlocal").unwrap();
        }
    });
    let service = format!("endpoints: ['unix:{}']", path.display());
    assert_eq!(start_gateway(&service, "service: app").client().get("/").text(), "local");
    let relay = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0', protocol: tcp, service: app }} }}\nservices: {{ app: {{ {service} }} }}"
    )));
    let (mut stream, mut received) = (TcpStream::connect(relay.address()).unwrap(), String::new());
    stream.write_all(b"hello").unwrap();
    stream.read_to_string(&mut received).unwrap();
    assert!(received.ends_with("local"), "{received}");
}

#[test]
fn only_the_role_admin_may_name_a_socket_or_change_what_runs_behind_it() {
    let (node, directory) = (SecuredNode::start(), tempfile::tempdir().unwrap());
    let socket = format!("unix:{}/a.sock", directory.path().display());
    let document = format!("services: {{ app: {{ endpoints: [\"{socket}\"], protocol: fastcgi }} }}");
    let apply = |role: &str, text: &str| node.json(role, "PUT", "/v1/config", text).0;
    assert_eq!(
        [
            apply("write", &document),
            apply("write", &document.replace("unix:", "uni\\x78:")),
            apply("admin", &document)
        ],
        [403, 403, 200]
    );
    for (from, to, status) in [
        ("a.sock", "b.sock", 403),
        ("app:", "other:", 403),
        ("fastcgi", "fastcgi, fastcgi: { params: { PHP_VALUE: x } }", 403),
        ("fastcgi", "fastcgi, health_check: { path: /private/job.php }", 403),
        (
            "services:",
            "listeners: { raw: { address: '127.0.0.1:0', protocol: tcp, service: app } }\nservices:",
            403,
        ),
        ("fastcgi", "fastcgi, timeouts: { request: 5s }", 200),
    ] {
        assert_eq!(apply("write", &document.replace(from, to)), status, "{to}");
    }
    let patch = json!({ "services": { "more": { "endpoints": [socket] } } });
    assert_eq!(node.json("write", "PATCH", "/v1/config", &patch.to_string()).0, 403);
    let instance = json!({ "id": "one", "name": "app", "address": socket, "ttl": "30s" });
    assert_eq!(node.json("admin", "POST", "/v1/services", &instance.to_string()).0, 422);
}

#[test]
fn remote_user_is_set_only_after_a_password_was_verified() {
    let gateway = Gateway::start(&yaml(&format!(
        "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{}'], protocol: fastcgi }} }}
policies: {{ staff: {{ basic_auth: {{ users: {{ ada: '{BCRYPT_HASH}' }} }} }} }}
routes: [{{ name: open, service: app }}, {{ name: staff, match: {{ path: /staff }}, service: app, policies: [staff] }}]",
        application::start(report)
    )));
    let mut client = gateway.client();
    for (path, password, user) in [("/staff", "secret", Some("ada")), ("/", "unchecked", None)] {
        let credentials = basic_auth_header("ada", password);
        let forged = "Remote-User: root\r\nRemote_User: root\r\nX-Forwarded-User: root";
        client.send(&format!("GET {path} HTTP/1.1\r\nHost: a\r\n{credentials}{forged}\r\n\r\n"));
        assert_eq!(seen(&client.response())["REMOTE_USER"].as_str(), user, "{path}");
    }
}

#[test]
fn the_log_has_the_cause_and_the_remedy_of_a_failed_php_request() {
    let cluster = TestCluster::start(1);
    let directory = cluster.dir.path().canonicalize().unwrap();
    write_files(&directory, &["www/index.php", "storage/photo.jpg"]);
    symlink("../storage", directory.join("www/storage")).unwrap();
    let (directory, invalid) = (directory.display(), application::start(|_| output("My Header: 1\r\n\r\n")));
    cluster.apply(
        0,
        &format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services:
  absent: {{ endpoints: ['unix:{directory}/fpm.sock'], protocol: fastcgi }}
  invalid: {{ endpoints: ['{invalid}'], protocol: fastcgi }}
routes:
  - {{ name: absent, match: {{ path: /absent }}, service: absent }}
  - {{ name: invalid, match: {{ path: /invalid }}, service: invalid }}
  - {{ name: files, files: {{ root: '{directory}/www', php: invalid, fallback: /missing.php }} }}"
        ),
    );
    for (path, status, texts) in [
        ("/absent", 502, ["fpm.sock", "the socket does not exist", "correct the endpoint's path"]),
        ("/invalid", 502, ["/invalid", "a header name with a space", "correct the name"]),
        ("/storage/photo.jpg", 404, ["www/storage/photo.jpg", "outside of the root", "files.link_targets"]),
    ] {
        for _ in 0..3 {
            let response = Peer::connect(cluster.web(0)).get(path);
            assert_eq!(response.status(), status, "{path}");
            assert!(!response.text().contains(texts[1]), "{}", response.text());
        }
        cluster.await_log(0, &texts, 1);
    }
    let log = cluster.log(0);
    assert_eq!(log.matches("a request to an endpoint failed").count(), 2, "{log}");
    eventually("`gogate backends` shows the causes", || {
        let (_, backends, _) = cluster.cli(Some(0), &["backends"]);
        let causes = ["the socket does not exist", "a header name with a space"];
        if causes.iter().all(|cause| backends.contains(cause)) { Ok(()) } else { Err(backends) }
    });
}

#[test]
fn a_route_that_would_return_php_source_causes_a_warning() {
    let shield = |directory: &str| {
        format!(
            "match: {{ path_prefix: /uploads }}, files: {{ root: /srv/blog }} }}, \
             {{ name: scripts, match: {{ priority: 1, path_regex: '/{directory}/.*[.]php' }}, respond: {{ status: 403 }}"
        )
    };
    for (route, is_exposed) in [
        ("files: { root: /srv/blog/ }", true),
        ("files: { root: /srv }", true),
        ("files: { root: /srv/blog/wp-content }", true),
        ("files: { root: /srv/shop, fallback_service: shop }", true),
        ("match: { path_regex: '/(assets|uploads)/.*' }, files: { root: /srv/blog }", true),
        ("files: { root: /srv/blog, fallback_service: app }", true),
        ("match: { path_regex: '/uploads/.*' }, files: { root: /srv/blog }", true),
        (&shield("other"), true),
        (&shield("uploads"), false),
        ("files: { root: /srv/bl }", false),
        ("files: { root: /srv, php: app }", false),
        ("match: { path: /robots.txt }, files: { root: /srv/blog }", false),
        ("match: { path_regex: '.*[.]css' }, files: { root: /srv/blog }", false),
        (r"match: { not: [{ path_regex: '(?i).*\.ph(p|t|ar).*' }] }, files: { root: /srv/blog }", false),
    ] {
        let document = format!(
            "services: {{ app: {{ protocol: fastcgi }}, shop: {{ protocol: fastcgi, fastcgi: {{ script: /srv/shop/index.php }} }} }}
routes: [{{ name: blog, match: {{ host: blog.test }}, files: {{ root: /srv/blog, php: app }} }}, {{ name: static, {route} }}]"
        );
        let (_, warnings) = check::document_and_warnings(&document).unwrap();
        let is_about_source = |message: String| message.contains("route `static` has no `php`");
        assert_eq!(warnings.iter().any(|warning| is_about_source(warning.message())), is_exposed, "{route}");
    }
}

#[test]
fn a_script_sees_the_address_of_the_client_unless_a_policy_leads_to_another_page() {
    let root = tempfile::tempdir().unwrap();
    write_files(root.path(), &["index.php"]);
    let address = application::start(report);
    for (policy, path, expected) in [
        ("body_limit: 1", "/resize/https://a.test/b?c", ["/resize/https://a.test/b?c", "/index.php"]),
        ("body_limit: 1", "/a/../b", ["/b", "/index.php"]),
        ("strip_prefix: /forum", "/forum/topic?a", ["/forum/topic?a", "/forum/index.php"]),
        (
            "replace_path: { regex: '^/news/(.*)', with: /index.php, query: 'id=$1' }",
            "/news/7",
            ["/news/7", "/index.php"],
        ),
        ("add_prefix: /public", "/admin", ["/public/admin", "/index.php"]),
    ] {
        let gateway = Gateway::start(&yaml(&format!(
            "listeners: {{ web: {{ address: '127.0.0.1:0' }} }}
services: {{ app: {{ endpoints: ['{address}'], protocol: fastcgi }} }}
policies: {{ own: {{ {policy} }} }}
routes: [{{ name: r, files: {{ root: '{}', php: app }}, policies: [own] }}]",
            root.path().display()
        )));
        let seen = seen(&gateway.client().get(path));
        assert_eq!([&seen["REQUEST_URI"], &seen["SCRIPT_NAME"]], expected, "{policy}");
    }
}

#[test]
fn resolve_links_follows_each_switch_of_the_release() {
    let directory = tempfile::tempdir().unwrap();
    let base = directory.path().canonicalize().unwrap();
    write_files(&base, &["v1/public/index.php", "v2/public/index.php"]);
    let (local, address) = (base.display().to_string(), application::start(report));
    let service = |path: &str| {
        format!("endpoints: ['{address}'], protocol: fastcgi, fastcgi: {{ resolve_links: true, {path} }}")
    };
    let fixed =
        start_gateway(&service(&format!("script: '{local}/current/public/index.php'")), "service: app");
    let remote = start_gateway(
        &service("remote_root: /app/current/public"),
        &format!("files: {{ root: '{local}/current/public', php: app }}"),
    );
    for release in ["v1", "v2"] {
        symlink(release, base.join("next")).unwrap();
        fs::rename(base.join("next"), base.join("current")).unwrap();
        for (gateway, start) in [(&fixed, local.as_str()), (&remote, "/app")] {
            eventually("the new release runs", || {
                let file = &seen(&gateway.client().get("/"))["SCRIPT_FILENAME"];
                if *file == format!("{start}/{release}/public/index.php") {
                    Ok(())
                } else {
                    Err(file.to_string())
                }
            });
        }
    }
    let document = "services: { app: { protocol: fastcgi, fastcgi: { script: /app/current/index.php } } }";
    assert!(format!("{:?}", check::document_and_warnings(document).unwrap().1).contains("resolve_links"));
}

#[test]
fn long_error_output_reaches_the_log_even_after_the_response() {
    let cluster = TestCluster::start(1);
    let address = application::start(|_| {
        let trace = format!("{}the last frame", "x".repeat(500_000));
        [records(STDOUT, b"Content-Length: 2\r\n\r\nok"), records(STDERR, trace.as_bytes()), output("")]
            .concat()
    });
    let service = format!("services: {{ app: {{ endpoints: ['{address}'], protocol: fastcgi }} }}");
    cluster.apply(
        0,
        &format!(
            "{}{service}\nroutes: [{{ name: r, service: app }}]",
            crate::configuration::rollouts::LISTENERS
        ),
    );
    assert_eq!(Peer::connect(cluster.web(0)).get("/").text(), "ok");
    cluster.await_log(0, &["the last frame"], 1);
}
