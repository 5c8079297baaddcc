//! Checks that no name of a protected file serves it without credentials, with every kind of protection.

use super::{
    client::Client,
    describe,
    samples::{self, Combination},
    site::{Site, USERS, host_of, route_entry},
    visit::{STRANGER, Visit, get},
};
use crate::content::files::write_files;

/// Each action with the one path that its protected route matches, and with the other names of that file.
const NAMES: [(&str, &str, &[&str]); 4] = [
    ("files", "tools/index[.]html", &["tools/", "tools/index.html.gz", "followed"]),
    ("pages", "report[.]html", &["report", "rewritten"]),
    ("pages", "report", &["report.html"]),
    ("php", "tools/index[.]php", &["tools/", "tools/index.php/users", "followed"]),
];

#[tokio::test]
async fn no_name_of_a_protected_file_serves_it_without_credentials() {
    let site = Site::start();
    let files = [
        "site/tools/index.html",
        "site/tools/index.html.gz",
        "site/report.html",
        "scripts/site/tools/index.php",
    ];
    write_files(&site.files(), &files.map(|file| (file, "private")));
    write_files(&site.files(), &[("_redirects", "/site/rewritten /site/report.html 200")]);
    let (mut entries, mut routes) = (String::new(), Vec::new());
    for protection in
        samples::extras().into_iter().filter(|sample| sample.login.is_some() || sample.refuses_all)
    {
        for (action, path, names) in NAMES {
            let action = samples::named(action);
            let (name, combination) = (format!("r{}", routes.len()), Combination::new(action, [protection]));
            // A user with single sign-on logs in at the second path.
            entries += &route_entry(&name, &combination)
                .replace("methods:", &format!("path_regex: '/site/{path}|/site/page[.]html', methods:"));
            entries += &format!(
                "  - {{ name: public-{name}, match: {{ host: {} }}, {} }}\n",
                host_of(&name),
                action.keys
            );
            entries += &format!(
                "  - {{ name: to-{name}, match: {{ host: {}, path: /site/followed }}, redirect: {{ to: '/site/tools/?{{query}}' }}, \
                 follow_redirect: true }}\n",
                host_of(&name)
            );
            routes.push((name, combination, names));
        }
    }
    site.apply_entries(entries);
    let (mut client, mut violations) = (Client::connect(&site).await, Vec::new());
    for (position, (route, combination, names)) in routes.iter().enumerate() {
        let mut visit = Visit::begin(&site, &mut client, route, combination, position).await;
        for name in *names {
            let status = visit.send(get(USERS[0], name)).await.status;
            visit.check(
                "a user gets the file",
                (status != 200 && !combination.refuses_all()).then(|| format!("{name}: {status}")),
            );
            visit.send(get(STRANGER, name)).await;
        }
        violations.append(&mut visit.report.violations);
    }
    assert!(violations.is_empty(), "{}", describe(&violations));
}
