//! What each release promised (`tests/data/released`, made by `.ci/released`): what it stored opens whole, and its documents,
//! commands, calls, metrics and messages are still there and mean the same.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use gogate::config::{check, document::RetryOn, node_file};
use serde_json::Value;

use crate::harness::{Program, TestService, eventually, free_address, get, gogate, json, run};

pub const SOON: Duration = Duration::from_secs(60);

/// What may change in a description of an interface: what people read, defaults, and bounds.
const FREE: [&str; 10] = [
    "info",
    "description",
    "summary",
    "title",
    "example",
    "examples",
    "default",
    "minimum",
    "maximum",
    "markdownDescription",
];

/// Every release. They are listed by name, so that a missing directory fails the tests instead of skipping them.
const RELEASES: [&str; 5] = ["0.1.0", "0.2.0", "0.3.0", "0.4.0", "0.5.0"];

/// The directories of all releases.
fn releases() -> Vec<PathBuf> {
    let all = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/released");
    let found: BTreeSet<_> = fs::read_dir(&all).unwrap().map(|entry| entry.unwrap().path()).collect();
    let releases = RELEASES.map(|version| all.join(version));
    assert_eq!(found, releases.clone().into());
    releases.into()
}

/// A file of each release that has it, which not every one has.
fn all(name: &str) -> impl Iterator<Item = (PathBuf, String)> {
    let read = move |release: PathBuf| {
        let text = fs::read_to_string(release.join(name)).ok()?;
        Some((release, text))
    };
    releases().into_iter().filter_map(read)
}

pub fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).unwrap();
    for entry in fs::read_dir(from).unwrap() {
        let from = entry.unwrap().path();
        let to = to.join(from.file_name().unwrap());
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).unwrap();
        }
    }
}

/// The places of what `before` has and `now` lacks, but for the keys in `free`.
fn lost(before: &Value, now: &Value, free: &[&str]) -> Vec<String> {
    match (before, now) {
        (Value::Object(before), Value::Object(now)) => {
            let kept = before.iter().filter(|(key, _)| !free.contains(&key.as_str()));
            let lost = kept.flat_map(|(key, value)| {
                let below = now.get(key).map_or(vec![" is gone".to_owned()], |now| lost(value, now, free));
                below.into_iter().map(move |rest| format!("/{key}{rest}"))
            });
            lost.collect()
        }
        (Value::Array(before), Value::Array(now)) => {
            let is_there = |item: &Value| now.iter().any(|now| lost(item, now, free).is_empty());
            before.iter().filter(|item| !is_there(item)).map(|item| format!(" lacks {item}")).collect()
        }
        // One of several is as good.
        (_, Value::Array(now)) if now.contains(before) => Vec::new(),
        _ if before == now => Vec::new(),
        _ => vec![format!(" was {before}, and is {now}")],
    }
}

/// A description with what it refers to in its place.
fn resolved(value: &Value, root: &Value) -> Value {
    match value {
        Value::Object(fields) => match fields.get("$ref").and_then(Value::as_str) {
            Some(place) => resolved(root.pointer(place.trim_start_matches('#')).unwrap(), root),
            None => fields.iter().map(|(key, value)| (key.clone(), resolved(value, root))).collect(),
        },
        Value::Array(items) => items.iter().map(|item| resolved(item, root)).collect(),
        other => other.clone(),
    }
}

/// The calls of an OpenAPI document by path and method, each with the parameters that its path has for all.
fn calls(document: &Value) -> Value {
    let mut paths = resolved(&document["paths"], document);
    for item in paths.as_object_mut().unwrap().values_mut() {
        let item = item.as_object_mut().unwrap();
        let Some(Value::Array(common)) = item.remove("parameters") else { continue };
        for call in item.values_mut() {
            let parameters =
                call.as_object_mut().unwrap().entry("parameters").or_insert(Value::Array(vec![]));
            parameters.as_array_mut().unwrap().extend(common.iter().cloned());
        }
    }
    paths
}

/// Each metric with its type and its labels.
fn metrics(text: &str) -> BTreeMap<&str, (&str, BTreeSet<&str>)> {
    let types = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    let mut metrics: BTreeMap<_, _> = types.map(|(name, kind)| (name, (kind, BTreeSet::new()))).collect();
    for line in text.lines().filter(|line| !line.starts_with('#')) {
        let Some((name, labelled)) = line.split_once('{') else { continue };
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| {
            let family = name.strip_suffix(end)?;
            metrics.contains_key(family).then_some(family)
        });
        let labels = labelled.split("=\"").map(|before| before.rsplit(['"', ',']).next().unwrap_or_default());
        if let Some((_, known)) = metrics.get_mut(family.unwrap_or(name)) {
            known.extend(labels);
        }
    }
    metrics
}

/// Each method and each field of an interface, by what it belongs to.
fn members(interface: &str) -> BTreeSet<String> {
    let code: String = interface.lines().flat_map(|line| [line.split("//").next().unwrap(), " "]).collect();
    let (mut scopes, mut members, mut rest) = (Vec::new(), BTreeSet::new(), code.as_str());
    while let Some(end) = rest.find(['{', '}', ';']) {
        let words = rest[..end].split_whitespace().collect::<Vec<_>>().join(" ");
        match &rest[end..=end] {
            "{" => scopes.push(words),
            "}" => drop(scopes.pop()),
            _ => {
                // Who reads a message does not see which fields exclude each other.
                let scope = scopes.iter().rfind(|scope| !scope.starts_with("oneof "));
                members.insert(format!("{}: {words}", scope.map_or("", |scope| scope)));
            }
        }
        rest = &rest[end + 1..];
    }
    members
}

#[test]
fn what_a_release_stored_opens_whole_and_its_metrics_go_on() {
    let service = TestService::start("api");
    for (release, state) in all("state.json") {
        let folder = tempfile::tempdir().unwrap();
        copy(&release.join("data"), &folder.path().join("data"));
        let [admin, peer, web] = [(); 3].map(|()| free_address());
        let settings = [
            "node.name=n1".to_owned(),
            format!("node.data_dir={}", folder.path().join("data").display()),
            format!("admin.listen={admin}"),
            format!("peer.listen={peer}"),
            format!("bind.web={web}"),
            "drain.wait=0s".to_owned(),
        ];
        let mut node = gogate();
        node.arg("serve").args(settings.iter().flat_map(|setting| ["--set", setting]));
        let mut node = Program::start(&mut node);
        eventually(SOON, "it is ready", || match get(admin, "/readyz?verbose") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let Value::Object(state) = serde_json::from_str(&state).unwrap() else { panic!("it is an object") };
        for (path, before) in state {
            let response = get(admin, &path).unwrap();
            let now = if before.is_string() { response.text().into() } else { response.json() };
            assert_eq!(lost(&before, &now, &[]), [""; 0], "{}: {path}", release.display());
        }

        let instance = format!(r#"{{"name":"api","address":"{}","ttl":"0s"}}"#, service.address);
        assert_eq!(json(admin, "POST", "/v1/services", &instance).0, 201);
        eventually(SOON, "the service is reached", || match get(web, "/api") {
            Ok(response) if response.status == 200 => Ok(()),
            other => Err(format!("{other:?}")),
        });
        let before = fs::read_to_string(release.join("metrics.txt")).unwrap();
        eventually(SOON, "all metrics of the release are there", || {
            let scraped = get(admin, "/metrics").unwrap().text();
            let now = metrics(&scraped);
            let is_lost = |line: &&str| {
                let [name, kind, labels] =
                    [0, 1, 2].map(|place| line.split(' ').nth(place).unwrap_or_default());
                let is_kept = now.get(name).is_some_and(|(kind_now, labels_now)| {
                    let mut labels = labels.split(',').filter(|label| !label.is_empty());
                    kind == *kind_now && labels.all(|label| labels_now.contains(label))
                });
                !is_kept
            };
            let lost: Vec<_> = before.lines().filter(is_lost).collect();
            if lost.is_empty() { Ok(()) } else { Err(format!("lost {lost:?}")) }
        });
        node.terminate();
    }
}

#[test]
fn documents_and_keys_of_a_release_are_valid() {
    for (release, document) in all("gateway.yaml") {
        let problems = check::document(&document).err();
        assert!(problems.is_none(), "{}: {problems:?}", release.display());
    }
    for (release, keys) in all("keys.txt") {
        for key in keys.lines() {
            // A key that holds a mapping is set one entry at a time. Other problems with the value do not matter.
            let is_known = [format!("{key}=x"), format!("{key}.entry=x")].into_iter().any(|setting| {
                let problems = node_file::load(None, [], &[setting], false).err().unwrap_or_default();
                !problems.iter().any(|problem| problem.problem.contains("unknown key"))
            });
            assert!(is_known, "{}: {key}", release.display());
        }
    }
}

#[test]
fn commands_of_a_release_take_what_they_took() {
    fn flags(help: &str) -> BTreeSet<&str> {
        let words = help.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
        words.filter(|word| word.len() > 2 && word.starts_with("--")).collect()
    }
    let mut now = BTreeMap::new();
    for (release, helps) in all("help.txt") {
        for help in helps.split("$ gogate").skip(1) {
            let (command, help) = help.split_once('\n').unwrap();
            let now = now.entry(command.to_owned()).or_insert_with(|| {
                let (code, help, said) = run(gogate().args(command.split_whitespace()));
                assert_eq!(code, Some(0), "{}: gogate{command}: {said}", release.display());
                help
            });
            let lost: Vec<_> = flags(help).difference(&flags(now)).copied().collect();
            assert_eq!(lost, [""; 0], "{}: gogate{command}", release.display());
        }
    }
}

/// Patterns of a release, as JSON has them, and those that match all that they did and more: durations such as `1m30s`.
const WIDENED: [(&str, &str); 2] = [
    (r"^[0-9]+(ms|s|m|h)$", r"^([0-9]+(\\.[0-9]{1,9})?(ms|s|m|h))+$"),
    (r"^\\s*[0-9]+\\s*(ms|s|m|h)\\s*$", r"^\\s*([0-9]+(\\.[0-9]{1,9})?\\s*(ms|s|m|h))+\\s*$"),
];

#[test]
fn calls_and_messages_of_a_release_are_there() {
    let folder = tempfile::tempdir().unwrap();
    let admin = free_address();
    let settings = [format!("admin.listen={admin}"), format!("node.data_dir={}", folder.path().display())];
    let mut node = gogate();
    node.arg("serve").args(settings.iter().flat_map(|setting| ["--set", setting]));
    let mut node = Program::start(&mut node);
    eventually(SOON, "it is ready", || match get(admin, "/readyz") {
        Ok(response) if response.status == 200 => Ok(()),
        other => Err(format!("{other:?}")),
    });
    let whole = |schema: &Value| resolved(schema, schema);
    for (name, path, meaning) in [
        ("openapi.json", "/openapi.json", &calls as &dyn Fn(&Value) -> Value),
        ("schema.json", "/v1/config/schema", &whole),
    ] {
        let now = meaning(&get(admin, path).unwrap().json());
        for (release, before) in all(name) {
            let before = WIDENED.iter().fold(before, |text, (was, now)| text.replace(was, now));
            let mut lost = lost(&meaning(&serde_json::from_str(&before).unwrap()), &now, &FREE);
            // A document stays valid when a key becomes optional or a pattern gains an alternative; a client of the API relies on a
            // required field.
            let relaxed = [
                "/required is gone",
                "/split/items/required lacks \"service\"",
                r#"/pattern was ":[0-9]+$", and is ":[0-9]+$|^unix:/""#,
                r#"/service/pattern was "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$", and is "^[A-Za-z0-9][A-Za-z0-9._-]{0,127}$|:""#,
            ];
            lost.retain(|place| name != "schema.json" || !relaxed.iter().any(|end| place.ends_with(end)));
            assert_eq!(lost, [""; 0], "{}: {name}", release.display());
        }
    }
    node.terminate();
    for (name, now) in [
        ("control.proto", include_str!("../../../proto/gogate/v1/control.proto")),
        ("peer.proto", include_str!("../../../proto/gogate/v1/peer.proto")),
    ] {
        for (release, before) in all(name) {
            let (before, now) = (members(&before), members(now));
            let lost: Vec<_> = before.difference(&now).collect();
            assert_eq!(lost, [""; 0], "{}: {name}", release.display());
        }
    }
}

#[test]
#[expect(deprecated, reason = "programs for 0.3.0 read these fields")]
fn the_retry_statuses_of_0_3_can_be_read() {
    for status in [500, 502, 503, 504] {
        let on = RetryOn::default().with_status(status);
        assert_eq!(
            [on.bad_gateway, on.service_unavailable, on.gateway_timeout],
            [502, 503, 504].map(|own| own == status)
        );
    }
}
