//! Runs `gogate-kubernetes check` on manifests.

use std::{
    fs,
    io::Write,
    process::{Command, Stdio},
};

use serde_json::{Value, json};

fn ingress(name: &str, class: &str, annotations: &[(&str, &str)]) -> Value {
    let annotations = Value::from_iter(
        annotations.iter().map(|(key, value)| (format!("nginx.ingress.kubernetes.io/{key}"), *value)),
    );
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "Ingress",
        "metadata": { "name": name, "annotations": annotations },
        "spec": {
            "ingressClassName": class,
            "rules": [{ "host": format!("{name}.test") }],
            "defaultBackend": { "service": { "name": "app", "port": { "number": 80 } } },
        },
    })
}

#[track_caller]
fn assert_check(arguments: &[&str], input: &str, code: i32, expected: &[&str]) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_gogate-kubernetes"));
    command.arg("check").args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(expected.iter().all(|expected| text.contains(expected)), "{text}");
}

#[test]
fn each_ingress_of_ingress_nginx_gets_a_verdict() {
    let items = [
        ingress("a", "nginx", &[]),
        ingress("b", "nginx", &[("proxy-buffer-size", "8k")]),
        ingress("c", "nginx", &[("configuration-snippet", "allow 10.0.0.0/8; deny all;")]),
        ingress("d", "other", &[]),
    ];
    let list = json!({ "apiVersion": "v1", "kind": "List", "items": items }).to_string();
    assert_check(
        &["-"],
        &list,
        1,
        &["default/a: works", "default/b: differs", "default/c: denied", "skipped 1"],
    );
    assert_check(&["-", "--class=ngnix"], &list, 2, &["no Ingress has the class"]);
    assert_check(&["-", "--class=other", "--namespace=shop"], &list, 0, &["shop/d: works", "skipped 3"]);
}

#[test]
fn an_absent_secret_neither_fails_the_check_nor_hides_a_denial() {
    let annotations = [("auth-type", "basic"), ("auth-secret", "users"), ("auth-url", "nonsense")];
    assert_check(&["-"], &ingress("a", "nginx", &annotations[..2]).to_string(), 0, &["Secret default/users"]);
    assert_check(&["-"], &ingress("a", "nginx", &annotations).to_string(), 1, &["auth-url"]);
}

#[test]
fn directories_are_searched_for_files_with_several_documents() {
    let directory = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| ingress(name, "nginx", &[]));
    fs::create_dir(directory.path().join("nested")).unwrap();
    fs::write(directory.path().join("README.md"), "{").unwrap();
    fs::write(
        directory.path().join("nested/all.yml"),
        format!("\u{feff}{a}\r\n---\r\n# empty\r\n---\r\n[1]\r\n---\r\n{b}\r\n"),
    )
    .unwrap();
    assert_check(&[directory.path().to_str().unwrap()], "", 0, &["works: 2"]);
}

#[test]
fn unusable_input_is_a_usage_error() {
    assert_check(&["missing.yaml"], "", 2, &["missing.yaml"]);
    assert_check(&["-"], "a: [", 2, &["line"]);
    assert_check(&["-"], "", 2, &["no Ingress"]);
    assert_check(&["-"], "{ apiVersion: extensions/v1beta1, kind: Ingress }", 2, &["networking.k8s.io/v1"]);
}
