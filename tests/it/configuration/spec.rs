//! Tests of gateway documents that are built in code.

use gogate::config::{check, merge, spec::*};
use proptest::prelude::*;
use serde_json::json;

fn spec_with_fixed_response(body: &str) -> DocumentSpec {
    let respond = Some(RespondSpec { body: Some(body.into()), ..RespondSpec::default() });
    let routes = vec![RouteSpec { name: Some("all".into()), respond, ..RouteSpec::default() }];
    DocumentSpec { routes, ..DocumentSpec::default() }
}

#[test]
fn a_spec_is_equivalent_to_its_yaml_and_json() {
    let mut spec = spec_with_fixed_response("null");
    spec.routes[0].r#match = Some(MatchSpec { methods: vec!["GET".into()], ..MatchSpec::default() });
    let weighted = EndpointSpec { address: Some("b:1".into()), weight: Some(2), priority: None };
    let endpoints = vec![Shorthand::Short("a:1".into()), Shorthand::Full(weighted)];
    spec.services.insert("web".into(), ServiceSpec { endpoints, ..ServiceSpec::default() });
    spec.services.insert("api".into(), ServiceSpec::default());
    spec.forwarded = Some(true);
    spec.limits = Some(LimitsSpec { body_bytes: Some(Size::Bytes(512)), ..LimitsSpec::default() });
    let expected = r#"services:
  web: { endpoints: ["a:1", { address: "b:1", weight: 2 }] }
  api: {}

routes:
  - { name: all, match: { methods: [GET] }, respond: { body: "null" } }

forwarded: true

limits: { body_bytes: 512 }
"#;
    assert_eq!(spec.to_yaml(), expected);
    let document = spec.validate().unwrap();
    assert_eq!(check::document(expected).unwrap(), document);
    assert_eq!(check::document(&spec.to_json().to_string()).unwrap(), document);
}

#[test]
fn an_empty_allow_list_is_rejected_instead_of_omitted() {
    let policy = PolicySpec { ip_allow: Some(Vec::new()), https_only: Some(true), ..PolicySpec::default() };
    let spec = DocumentSpec { policies: [("office".into(), policy)].into(), ..DocumentSpec::default() };
    for problems in [spec.validate().unwrap_err(), check::document(&spec.to_yaml()).unwrap_err()] {
        assert_eq!(problems[0].path, "policies.office.ip_allow");
        assert!(problems[0].suggestion.is_some());
    }
}

proptest! {
    #[test]
    fn no_input_becomes_yaml_syntax(text in "(?s)([-:#{}\"' \n0-9.]|null|true|.){0,40}") {
        let mut spec = spec_with_fixed_response(&text);
        spec.services.insert(text.clone(), ServiceSpec::default());
        let yaml = spec.to_commented_yaml(std::slice::from_ref(&text), &|_| Some(text.clone()));
        prop_assert_eq!(merge(&yaml, &json!({})).unwrap(), format!("{:#}\n", spec.to_json()));
    }
}
