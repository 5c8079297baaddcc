//! Tests that the size of a body cannot take it past an extension.

use gogate_proto::extensions::ext_proc::CommonResponse;

use super::{
    Application, send,
    server::{Answer, chunk_of, denial, proceed, start_authorizer, start_processor},
    start_gateway,
};

#[test]
fn pack_as_bytes_selects_the_field_of_a_large_body() {
    let extension = start_authorizer(|check| {
        let http = check.attributes.unwrap().request.unwrap().http.unwrap();
        vec![denial(403, &[], &format!("{} {}", http.body.len(), http.raw_body.len())), Answer::End(0)]
    });
    for (keys, lines, lengths) in [
        ("", "", "2500000 0"),
        ("", "Content-Type: application/connect+json\r\n", "2500000 2500000"),
        ("pack_as_bytes: true", "", "0 2500000"),
        ("pack_as_bytes: false", "Content-Type: application/connect+json\r\n", "2500000 0"),
    ] {
        let policy = format!("p: {{ ext_authz: {{ service: ext, body: 3MiB, timeout: 60s, {keys} }} }}");
        let gateway = start_gateway(Application::start().address, extension, &policy, "policies: [p]");
        assert_eq!(send(&mut gateway.client(), "POST /", lines, &"a".repeat(2_500_000)).text(), lengths);
    }
}

#[test]
fn a_body_that_is_refused_for_its_size_does_not_fail_open() {
    for (code, status) in [(8, 503), (11, 503), (13, 200)] {
        let authorizer = start_authorizer(move |_| vec![Answer::End(code)]);
        let processor = start_processor(move |request| match chunk_of(&request) {
            Some(_) => vec![Answer::End(code)],
            None => vec![proceed(&request, CommonResponse::default())],
        });
        for (kind, extension, keys) in
            [("ext_authz", authorizer, "body: 1MiB"), ("ext_proc", processor, "request_body: buffered")]
        {
            let policy =
                format!("p: {{ {kind}: {{ service: ext, fail_open: true, timeout: 60s, {keys} }} }}");
            let gateway = start_gateway(Application::start().address, extension, &policy, "policies: [p]");
            let statuses = [&"a".repeat(100_000), "order"]
                .map(|body| send(&mut gateway.client(), "POST /", "", body).status());
            assert_eq!(statuses, [status, 200], "{kind} {code}");
        }
    }
}
