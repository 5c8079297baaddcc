//! Tests the functions that transform a document's text: variables, diffs, comments and redaction.

use std::collections::BTreeMap;

use gogate::config::{
    self, check,
    named_parts::{PartPatch, Rights, redacted_part, replace_part, sweeping_removals, truncation},
    references::parse_secret_value,
    variables::{parse_file, substitute},
};
use serde_json::{Value, json};

fn to_json(text: &str) -> Value {
    serde_json::from_str(&config::merge(text, &json!({})).unwrap()).unwrap()
}

fn fill(text: &str, value: &str) -> String {
    substitute(text, &[("V".to_owned(), value.to_owned())].into()).unwrap().into_owned()
}

fn marked_lines(old: &str, new: &str) -> Vec<String> {
    let diff = config::diff_documents(("old", old), ("new", new)).unwrap();
    diff.lines().skip(2).filter(|line| line.starts_with(['+', '-'])).map(str::to_owned).collect()
}

fn apply_part(current: &str, part: &str, text: &str) -> String {
    replace_part(current, part, text, &Rights::All).unwrap().unwrap().0
}

#[test]
fn a_variable_never_adds_structure() {
    for written in [
        "${var:V}",
        "'${var:V}' # note",
        "&a \"${var:V}\"",
        "|-\n        ${var:V}",
        ">- # a|b\n        ${var:V}",
    ] {
        let text = format!("routes:\n  - name: a\n    respond:\n      body: {written}\n      status: 200\n");
        for value in ["x\nforwarded: true", "\" }, { a: '", "*a", "[1]", "7", "null", "é # no comment", "\\"]
        {
            let filled = fill(&text, value);
            assert_eq!(
                to_json(&filled),
                json!({ "routes": [{ "name": "a", "respond": { "body": value, "status": 200 } }] })
            );
            assert_eq!(filled.lines().count(), text.lines().count(), "{filled}");
        }
    }
}

#[test]
fn a_variable_takes_the_type_of_its_key() {
    let text = "routes: [{ name: a, respond: { status: \"${var:V}\", body: ${var:V} } }] # ${var:X}\nforwarded: ${var:F:-true}\n";
    let expected =
        "routes: [{ name: a, respond: { status: 201, body: \"201\" } }] # ${var:X}\nforwarded: true\n";
    assert_eq!(fill(text, "201"), expected);
}

#[test]
fn a_missing_variable_is_reported_with_its_line() {
    let text = "services:\n  a: { endpoints: [\"${var:HOST}:80\"] }\n";
    for problems in [substitute(text, &[].into()).unwrap_err(), check::document(text).unwrap_err()] {
        assert!(problems[0].line == 2 && problems[0].problem.contains("variable `HOST`"), "{problems:?}");
    }
}

#[test]
fn text_from_a_variable_or_a_spec_is_never_a_reference() {
    let with =
        |value: &str| format!("routes: [{{ name: a, respond: {{ headers: {{ x-a: \"{value}\" }} }} }}]");
    assert_eq!(check::document(&with("${secret:s}")).unwrap().secrets.0.len(), 1);
    for (written, value) in [("${var:V}", "${secret:s}"), ("${var:V}{secret:s}", "$")] {
        let document = check::document(&fill(&with(written), value)).unwrap();
        assert!(document.secrets.0.is_empty() && format!("{document:?}").contains("\"${secret:s}\""));
    }
    assert!(substitute(&with("${secret:${var:V:-s}}"), &[].into()).is_err());
    let mut respond = config::spec::RespondSpec::default();
    respond.headers.insert("x-a".into(), "${secret:s}".into());
    let route =
        config::spec::RouteSpec { name: Some("a".into()), respond: Some(respond), ..Default::default() };
    let spec = config::spec::DocumentSpec { routes: vec![route], ..Default::default() };
    assert!(check::document(&spec.to_yaml()).unwrap().secrets.0.is_empty());
}

#[test]
fn a_reference_is_refused_where_it_would_be_literal_or_served() {
    for text in [
        "routes: [{ name: a, respond: { body: '${secret:s}' } }]",
        "policies: { a: { request_headers: { set: { Authorization: 'Bearer ${secret:s}' } } } }",
        "policies: { a: { error_pages: { '404': { file: '${secret:s}' } } } }",
        "policies: { a: { error_pages: { '404': { file: '$${secret:s}#1' } } } }",
    ] {
        assert!(check::document(text).is_err(), "{text}");
    }
}

#[test]
fn placeholders_of_other_tools_cause_a_warning() {
    for placeholder in ["${KEY}", "$KEY", "{env.KEY}", "{{ .Values.key }}", "<key>"] {
        let text =
            format!("policies: {{ a: {{ request_headers: {{ set: {{ X-Key: '{placeholder}' }} }} }} }}");
        assert_eq!(check::document_and_warnings(&text).unwrap().1.len(), 1, "{placeholder}");
    }
}

#[test]
fn variables_files_are_read_as_people_save_them() {
    for text in [
        "A=x y\nB=h:1",
        "\u{feff}A=x y\r\nB=h:1\r\n\r\n",
        "# staging\nexport A=\"x y\" # note\nB = 'h:1'\n",
        "A: x y\r\nB: \"h:1\"\r\n",
        "{\"A\": \"x y\", \"B\": \"h:1\"}",
    ] {
        assert_eq!(json!(parse_file(text).unwrap()), json!({ "A": "x y", "B": "h:1" }), "{text:?}");
    }
    for (text, cause) in [("B=1\nA=\"x", "not closed"), ("B=1\nA=“x”", "typographic"), ("A=1\nA=2", "twice")]
    {
        let problem = parse_file(text).unwrap_err();
        assert!(problem.line == 2 && problem.problem.contains(cause), "{problem}");
    }
}

#[test]
fn secret_values_are_read_as_people_save_them() {
    for text in ["a\nb", "a\nb\n", "\u{feff}a\r\nb \r\n", "a\rb\r"] {
        assert_eq!(parse_secret_value(text.as_bytes()).unwrap().0, "a\nb");
    }
    for (bytes, cause) in [(&b"\"ab\"\r\n"[..], "quotes"), (b"\n", "empty"), (b"\xff\xfea\0", "UTF-16")] {
        assert!(parse_secret_value(bytes).unwrap_err().problem.contains(cause), "{cause}");
    }
}

#[test]
fn a_diff_ignores_spelling_and_marks_changed_secrets() {
    let old = "# old\npolicies: { a: { jwt: { algorithms: [HS256], secret: &s first, issuer: *s } } }
services: { a: { endpoints: ['h:1'], timeouts: { connect: 60s } }, b: {} }\n";
    let new = "services:\n  b:\n  a:\n    timeouts: { connect: 1m }\n    endpoints: [{ address: 'h:1' }]
policies:\n  a:\n    jwt:\n      secret: &t \"first\"\n      issuer: *t\n      algorithms: [HS256]\nroutes: []\n";
    assert_eq!(marked_lines(old, new), [""; 0]);
    assert_eq!(marked_lines(new, old), [""; 0]);
    let changed = marked_lines(old, &new.replace("first", "second")).join("\n");
    assert!(changed.contains("+      secret: \"*** (changed)\""), "{changed}");
    assert!(!changed.contains("first") && !changed.contains("second"), "{changed}");
    assert_eq!(marked_lines(&config::redact(old), old), [""; 0]);
}

const BASE: &str = "\
# The operators' file.
policies:
  login: { jwt: { algorithms: [HS256], secret: \"a #b\" } }
routes:
# Keep until the old app is gone.
- { name: a, match: { host: a.test }, respond: &gone { status: 410 } }
- name: b # the blog
  match: { host: b.test }
  respond: *gone
# The end.
";

const SHOP: &str = "\
# The shop's file.
routes:
    - { name: cart, match: { host: cart.test }, respond: &ok { status: 200 } } # cart
    - name: pay
      # Payments.
      match: { host: pay.test }
      respond: *ok
";

#[test]
fn comments_and_anchors_survive_changes_to_other_parts() {
    let both = apply_part(BASE, "shop", SHOP);
    assert!(BASE.lines().all(|line| both.contains(line)), "{both}");
    assert_eq!(apply_part(&both, "shop", ""), BASE);
    let changed = apply_part(&both, "default", &BASE.replace("410", "404"));
    assert_eq!(changed, both.replace("410", "404"));
    assert_eq!(apply_part(&both, "shop", &SHOP.replace("200", "201")), both.replace("200", "201"));
    for kept in ["# The shop's file.", "# cart", "# Payments."] {
        assert!(
            changed.contains(kept) && redacted_part(&changed, "shop").unwrap().contains(kept),
            "{changed}"
        );
    }
    assert!(changed.contains("*ok") && redacted_part(&changed, "default").unwrap().contains("*gone"));
}

#[test]
fn a_patch_keeps_comments_and_changes_only_its_keys() {
    for patch in [
        json!({ "policies": { "login": { "jwt": { "secret": "new" } } }, "forwarded": true }),
        json!({ "routes": [{ "name": "b", "match": { "host": "b.test" }, "respond": { "status": 410 } }] }),
    ] {
        let patched = config::patch_document(BASE, &patch).unwrap();
        assert_eq!(to_json(&patched), to_json(&config::merge(BASE, &patch).unwrap()));
        assert!(patched.contains("# The operators' file.") && patched.contains("# the blog"), "{patched}");
    }
}

fn patch_default_part(current: &str, set: &Value) -> String {
    let patch = PartPatch::new(&set.to_string(), BTreeMap::new(), BTreeMap::new()).unwrap();
    patch.apply_to_part(current, "default").unwrap()
}

#[test]
fn a_patch_of_the_default_part_keeps_every_other_line() {
    let set = json!({ "routes": [{ "name": "new", "service": "a:80" }], "budgets": { "b": { "rate": 5 } } });
    for current in [BASE.to_owned(), apply_part(BASE, "shop", SHOP)] {
        let patched = apply_part(&current, "default", &patch_default_part(&current, &set));
        assert!(current.lines().all(|line| patched.contains(line)) && patched.contains("a:80"), "{patched}");
    }
}

#[test]
fn sweeping_removals_and_truncated_files_are_detected() {
    let whole =
        apply_part(&format!("listeners: {{ web: {{ address: '127.0.0.1:1' }} }}\n{BASE}"), "shop", SHOP);
    let expected = ["all listeners", "4 of 4 routes", "the part `shop`"]
        .map(|what| format!("this change removes {what}"));
    assert_eq!(sweeping_removals(&whole, "routes: []"), expected);
    assert!(sweeping_removals(BASE, &BASE.replace("name: b", "name: c")).is_empty());
    for (text, is_cut) in
        [("routes:\n", true), ("services:", true), ("routes: []\npolicies:\n", false), (BASE, false)]
    {
        assert_eq!(truncation(text).is_some(), is_cut, "{text}");
    }
}

#[test]
fn comments_that_quote_a_secret_are_redacted() {
    let with = |secret: &str, comment: &str| {
        format!("policies:\n  a:\n    jwt:\n      secret: {secret}\n      issuer: 'it''s # me' # {comment}\n")
    };
    for secret in ["pin", "p@s$", "hunter22"] {
        assert_eq!(config::redact(&with(secret, &format!("it is `{secret}`."))), with("\"***\"", "***"));
    }
    assert_eq!(config::redact(&with("pin", "keep pinging")), with("\"***\"", "keep pinging"));
}

#[test]
fn replacing_a_secret_does_not_reveal_a_comment_that_quotes_it() {
    let current =
        "# It is hunter22.\npolicies:\n  a: { part: shop, jwt: { algorithms: [HS256], secret: hunter22 } }\n";
    let patch = json!({ "policies": { "a": { "jwt": { "algorithms": ["HS256"], "secret": "another" } } } });
    for changed in [
        config::patch_document(current, &patch).unwrap(),
        apply_part(current, "shop", &patch.to_string()),
        patch_default_part(&current.replace("part: shop, ", ""), &patch),
    ] {
        assert!(!changed.contains("hunter22"), "{changed}");
    }
}

#[test]
fn escaped_surrogate_pairs_are_decoded_only_in_double_quotes() {
    let text = r#"# \é \ud83d\udea7
a: "é \ud83d\udea7\uD83D\uDEA7 \\ud83d"
b: ['\ud83d\udea7', "\ud83d\udea7", \ud83d\udea7]
c: |-
  "\ud83d\udea7"
d: [
  "\ud83d\udea7"
]
"#;
    let (sign, literal) = ("\u{1f6a7}", r"\ud83d\udea7");
    let expected = json!({
        "a": format!("é {sign}{sign} \\ud83d"),
        "b": [literal, sign, literal],
        "c": format!("\"{literal}\""),
        "d": [sign],
    });
    assert_eq!(to_json(text), expected);
    assert!(config::yaml::parse(r#"a: "\ud83d""#).is_err());
}

#[test]
fn a_null_in_a_variables_file_leaves_the_variable_unset() {
    for text in ["HOST: null\nA: 'null'", "HOST: ~\nA: \"null\"", r#"{"HOST": null, "A": "null"}"#, "A=null"]
    {
        let variables = parse_file(text).unwrap();
        assert_eq!(substitute("a: ${var:A}", &variables).unwrap(), "a: \"null\"");
        assert_eq!(substitute("a: ${var:HOST:-b}", &variables).unwrap(), "a: \"b\"");
        let problems = substitute("a: ${var:HOST}", &variables).unwrap_err();
        assert!(problems[0].problem.contains("`HOST` is not set"), "{problems:?}");
    }
}

#[test]
fn check_warns_only_about_a_var_that_the_document_does_not_use() {
    let directory = tempfile::tempdir().unwrap();
    let text = "# ${var:HOTS}\nroutes: [{ name: '${var:NAME}', match: { host: '${var:HOST:-a}' }, respond: { status: 200 } }]\n";
    std::fs::write(directory.path().join("gateway.yaml"), text).unwrap();
    std::fs::write(directory.path().join("shared.env"), "OTHER=1\n").unwrap();
    let output = std::process::Command::new(env!("CARGO_BIN_EXE_gogate"))
        .args(["check", "gateway.yaml", "--vars", "shared.env", "--var", "NAME=a", "--var", "HOTS=b"])
        .current_dir(directory.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let expected = "warning: --var HOTS has no effect: the document does not use ${var:HOTS}\n";
    assert_eq!(String::from_utf8_lossy(&output.stderr), expected);
}
