//! Tests the rules of `_redirects` and `_headers`.

use gogate_site::rules::{CanonicalPath, HeaderRules, RedirectRules};
use http::HeaderMap;

#[test]
fn the_first_matching_redirect_applies() {
    let file = "\u{feff}# moved\r
/news/:year/:slug  /blog/:year-:slug.html 302 # for now\r
/news/2020/exact   /never\r
/old/              /new\r
/über              https://example.com:8443/ä?a=1#top 308\r
/docs              /docs/\r
/go/*              /:splat\r
/kept              /forced 301!\r
/*.php             /:splat 410\r
/*                 /index.html 200\r
";
    let (rules, ignored) = RedirectRules::parse(file.as_bytes());
    assert_eq!(ignored, []);
    for (path, has_file, expected) in [
        ("/news/2020/exact", false, "302 /blog/2020-exact.html"),
        ("/news/2020/a%20b/", false, "302 /blog/2020-a%20b.html"),
        ("/news/2020", false, "200 /index.html"),
        ("/old", false, "301 /new"),
        ("/old", true, ""),
        ("/%c3%bcber", false, "308 https://example.com:8443/%C3%A4?a=1#top"),
        ("/docs", false, "301 /docs/"),
        ("/docs/", false, "200 /index.html"),
        ("/go", false, "301 /"),
        ("/gone", false, "200 /index.html"),
        ("/go//evil.test", false, "301 /evil.test"),
        ("/go/\\evil.test/%0d%0a", false, "301 /%5Cevil.test/%0D%0A"),
        ("/kept", true, "301 /forced"),
        ("/a/b.php", false, "410 /a/b"),
        ("/", true, ""),
    ] {
        let found = rules.find(&CanonicalPath::new(path), has_file);
        let found = found.map(|found| format!("{} {}", found.status.as_u16(), found.destination));
        assert_eq!(found.unwrap_or_default(), expected, "{path}");
    }
}

#[test]
fn unsupported_redirects_are_named_and_have_no_effect() {
    for (line, reason) in [
        ("/a https://api.example.com/:splat 200", "cannot proxy"),
        ("/a id=:id /blog/:id 301", "conditions"),
        ("/a /a 200! Role=admin", "conditions"),
        ("https://old.example.com/a /b", "use a route"),
        ("/a?x=1 /b", "query"),
        ("/a/* https://example.com:splat", "host"),
        ("/a //example.com", "must be a path"),
        ("/*/:x /b", "followed by"),
        ("/a /b 500", "status"),
        ("/a", "SOURCE DESTINATION"),
    ] {
        let (rules, ignored) = RedirectRules::parse(format!("\n{line}").as_bytes());
        assert!(
            ignored.len() == 1 && ignored[0].line == 2 && ignored[0].problem.contains(reason),
            "{line}: {ignored:?}"
        );
        assert_eq!(rules.find(&CanonicalPath::new("/a"), false), None);
    }
}

#[test]
fn all_matching_header_blocks_apply_in_order() {
    let file = "/*
  X-Frame-Options: DENY
  X-Robots-Tag: noindex
  Content-Length: 1
https://preview.example.com/*
  X-Preview: yes
/assets/*
  Cache-Control: max-age=31536000
  X-Robots-Tag: nosnippet
/embed/
  ! X-Frame-Options
  Basic-Auth: user:secret
";
    let (rules, ignored) = HeaderRules::parse(file.as_bytes());
    assert_eq!(ignored.iter().map(|ignored| ignored.line).collect::<Vec<_>>(), [4, 5, 6, 12]);
    for (path, is_error, expected) in [
        (
            "/assets/a.js",
            false,
            "cache-control=max-age=31536000 x-frame-options=DENY x-robots-tag=noindex, nosnippet",
        ),
        ("/assets/b.js", true, "cache-control=no-cache x-frame-options=DENY x-robots-tag=noindex, nosnippet"),
        ("/embed", false, "cache-control=no-cache x-robots-tag=noindex"),
    ] {
        let mut headers = HeaderMap::from_iter([(http::header::CACHE_CONTROL, "no-cache".parse().unwrap())]);
        rules.apply(&CanonicalPath::new(path), is_error, &mut headers);
        let mut lines: Vec<_> =
            headers.iter().map(|(name, value)| format!("{name}={}", value.to_str().unwrap())).collect();
        lines.sort();
        assert_eq!(lines.join(" "), expected);
    }
}

#[test]
fn redirects_that_can_never_apply_are_named() {
    let file = "/a /b\n/a /c\n/loop /loop\n/u/:a /x/:b\n/* /index.html 200\n/late /b\n/forced /b 301!\n";
    let (_, ignored) = RedirectRules::parse(file.as_bytes());
    assert_eq!(ignored.iter().map(|own| own.line).collect::<Vec<_>>(), [2, 3, 4, 6]);
}

#[test]
fn header_rules_replace_the_default_type() {
    let (rules, _) = HeaderRules::parse(b"/feed\n  Content-Type: application/rss+xml\n");
    let mut response = HeaderMap::new();
    response.insert("content-type", "application/octet-stream".parse().unwrap());
    rules.apply(&CanonicalPath::new("/feed"), false, &mut response);
    assert_eq!(Vec::from_iter(response.get_all("content-type")), ["application/rss+xml"]);
}
