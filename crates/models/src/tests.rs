//! Tests the readers of requests and responses with examples, and with seeded random input against `serde_json`.

use std::time::{Duration, SystemTime};

use bytes::Bytes;
use gogate_consumers::PricedTokens;
use gogate_http::worker::error::ProxyError;
use http::{HeaderMap, HeaderName, HeaderValue};
use rand::{RngExt, SeedableRng, rngs::StdRng, seq::IndexedRandom};
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use super::{
    api::Api,
    fault::Fault,
    json::{Scanner, is_whitespace},
    path,
    reader::{BodyFormat, ResponseReader},
    replacer::Replacer,
    request::{ModelRequest, RequestScanner},
    retry_after::requested_delay,
    usage::{Estimate, Usage, UsageTally, Work},
};

const ESTIMATE: Estimate = Estimate { input: 500, output: 200, prompts: 1, choices: 1, is_background: false };
const EVENTS: BodyFormat = BodyFormat::Events { hides_usage: false };

const KEYS: [&str; 14] = [
    "model",
    "mod\\u0065l",
    "Model",
    "stream",
    "stream_options",
    "include_usage",
    "usage",
    "choices",
    "content",
    "prompt_tokens",
    "completion_tokens",
    "x",
    "",
    "\\\"model\\\"",
];
const SCALARS: [&str; 16] = [
    "null",
    "true",
    "false",
    "0",
    "7",
    "-0",
    "12.5e-3",
    "1E+2",
    "18446744073709551616",
    "\"\"",
    "\"a\"",
    "\"\\u0061\"",
    "\"Grüße \\ud83d\\ude42\"",
    r#""{\"model\": \"b\"}\\""#,
    r#""\b\f\n\r\t\/""#,
    "\"a text of more than eight bytes\"",
];

fn random_value(rng: &mut StdRng, depth: u32) -> String {
    match rng.random_range(0..5) {
        0 if depth > 0 => random_object(rng, depth - 1),
        1 if depth > 0 => {
            let items: Vec<_> = (0..rng.random_range(0..3)).map(|_| random_value(rng, depth - 1)).collect();
            format!("[{}]", items.join(" ,"))
        }
        _ => (*SCALARS.choose(rng).unwrap()).to_owned(),
    }
}

fn random_object(rng: &mut StdRng, depth: u32) -> String {
    let members: Vec<_> = (0..rng.random_range(0..5))
        .map(|_| format!("\"{}\":\t{}", KEYS.choose(rng).unwrap(), random_value(rng, depth)))
        .collect();
    format!("{{{} }}", members.join(","))
}

fn mutate(rng: &mut StdRng, text: String) -> Vec<u8> {
    let mut bytes = text.into_bytes();
    for _ in 0..rng.random_range(0..3) {
        let at = rng.random_range(0..bytes.len());
        let byte = *b"{}[]\",:\\ \n\0\x1f01-+.eEtfnu".choose(rng).unwrap();
        match rng.random_range(0..3) {
            0 => bytes.insert(at, byte),
            1 => bytes[at] = byte,
            _ => drop(bytes.remove(at)),
        }
    }
    bytes
}

fn random_chunks(rng: &mut StdRng, mut bytes: &[u8]) -> Vec<Bytes> {
    let (mut chunks, size_max) = (Vec::new(), *[1, 7, 60, 1000].choose(rng).unwrap());
    while !bytes.is_empty() {
        let (chunk, rest) = bytes.split_at(rng.random_range(1..=size_max).min(bytes.len()));
        chunks.push(Bytes::copy_from_slice(chunk));
        bytes = rest;
    }
    chunks
}

fn parse_request(body: impl AsRef<[u8]>, api: &'static Api) -> Result<ModelRequest, ProxyError> {
    let mut scanner = RequestScanner::new(Bytes::copy_from_slice(body.as_ref()));
    while !scanner.advance(13) {}
    scanner.finish(api)
}

/// Returns what the client receives, and the usage.
fn read_response(format: BodyFormat, chunks: Vec<Bytes>, is_complete: bool) -> (Vec<u8>, Usage) {
    let (mut reader, mut tally, mut output) =
        (ResponseReader::new(format), UsageTally::default(), Vec::new());
    for chunk in chunks {
        output.extend(reader.read(chunk, &mut tally));
    }
    if is_complete {
        output.extend(reader.finish(&mut tally));
    }
    (
        output,
        tally.usage(
            ESTIMATE,
            if is_complete { Work::Complete } else { Work::Interrupted { unseen: Duration::ZERO } },
        ),
    )
}

fn events(data: &[Value]) -> Vec<Bytes> {
    data.iter().map(|data| format!("event: any\ndata: {data}\n\n").into()).collect()
}

fn reported(input: u64, output: u64) -> Usage {
    Usage { tokens: PricedTokens { input, output, ..PricedTokens::default() }, is_estimated: false }
}

fn cached(usage: Usage, cached_input: u64, cache_writes: u64) -> Usage {
    Usage { tokens: PricedTokens { cached_input, cache_writes, ..usage.tokens }, ..usage }
}

fn tally_of(data: &[Value]) -> UsageTally {
    let (mut reader, mut tally) = (ResponseReader::new(EVENTS), UsageTally::default());
    for event in events(data) {
        reader.read(event, &mut tally);
    }
    tally
}

fn estimated(input: u64, output: u64) -> Usage {
    Usage { tokens: PricedTokens { input, output, ..PricedTokens::default() }, is_estimated: true }
}

#[test]
fn the_scanner_accepts_the_same_objects_as_serde_json_in_any_chunks() {
    let (rng, mut accepted) = (&mut StdRng::seed_from_u64(1), 0);
    for _ in 0..10_000 {
        let object = random_object(rng, 3);
        let bytes = mutate(rng, object);
        let scan = |chunks: &[Bytes]| {
            let (mut scanner, mut items) = (Scanner::default(), Vec::new());
            for chunk in chunks {
                let count =
                    scanner.scan(chunk, &mut |item| items.push((item.depth, item.key, item.range))).ok()?;
                chunk[count..].iter().copied().all(is_whitespace).then_some(())?;
            }
            scanner.is_complete().then_some(items)
        };
        let (items, text) = (scan(&[bytes.clone().into()]), String::from_utf8_lossy(&bytes));
        let is_object =
            text.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(&text).is_ok();
        assert_eq!(items.is_some(), is_object, "{text}");
        assert_eq!(scan(&random_chunks(rng, &bytes)), items, "{text}");
        accepted += u32::from(is_object);
    }
    assert!((2_500..7_500).contains(&accepted), "{accepted}");
}

#[test]
fn an_edited_request_differs_for_serde_json_only_in_its_model_and_usage_option() {
    let (rng, mut accepted) = (&mut StdRng::seed_from_u64(2), 0);
    for _ in 0..10_000 {
        let start = *["{", r#"{"model":"a","#, r#"{"stream":true,"model":"a","#].choose(rng).unwrap();
        let object = random_object(rng, 2).replacen('{', start, 1);
        let bytes = mutate(rng, object);
        let Ok(request) = parse_request(&bytes, Api::of_path("/chat/completions")) else { continue };
        // The scanner also accepts lone surrogates and huge exponents, which a `Value` cannot hold.
        let Ok(mut expected) = serde_json::from_slice::<Value>(&bytes) else { continue };
        assert_eq!(expected["model"].as_str(), request.model.as_ref().map(|own| &*own.name), "{expected}");
        let Some(model) = &request.model else { continue };
        assert_eq!(expected["stream"] == true, request.is_stream, "{expected}");
        let lacks_usage = request.is_stream && expected["stream_options"]["include_usage"] != true;
        assert_eq!(request.hides_usage_event(), lacks_usage, "{expected}");
        expected["model"] = "renamed".into();
        if lacks_usage {
            expected["stream_options"]["include_usage"] = true.into();
        }
        assert_eq!(
            serde_json::from_slice::<Value>(
                &request.body_for([(model, "renamed")].into_iter(), true).unwrap().concat()
            )
            .unwrap(),
            expected
        );
        accepted += 1;
    }
    assert!(accepted > 500, "{accepted}");
}

#[test]
fn event_streams_in_any_chunks_have_the_usage_that_serde_json_finds() {
    let rng = &mut StdRng::seed_from_u64(3);
    for _ in 0..1_000 {
        let newline = *["\n", "\r\n", "\r"].choose(rng).unwrap();
        let (mut stream, mut visible, mut input) = (String::new(), String::new(), 0);
        for _ in 0..rng.random_range(1..6) {
            let usage = json!({ "prompt_tokens": rng.random_range(1..99), "completion_tokens": 5 });
            let other = random_value(rng, 2);
            let data = match rng.random_range(0..5) {
                0 => format!(r#"{{"choices":[],"x":{other},{newline}data:"usage":{usage}}}"#),
                1 => format!(r#"{{"usage":{usage},"choices":[{{"x":{other}}}]}}"#),
                2 => format!(r#"{{"choices":[],"x":{{"usage":{usage}}},"usage":null}}"#),
                3 => json!({ "x": format!("data: {}", json!({ "usage": usage })) }).to_string(),
                _ => "[DONE]".to_owned(),
            };
            let parsed: Value =
                serde_json::from_str(&data.replace(&format!("{newline}data:"), "")).unwrap_or_default();
            input = input.max(parsed["usage"]["prompt_tokens"].as_u64().unwrap_or(0));
            let prefix = *["", ": comment", "event: data", "da"].choose(rng).unwrap();
            let prefix = if prefix.is_empty() { String::new() } else { format!("{prefix}{newline}") };
            let event = format!("{prefix}data: {data}{newline}{newline}");
            stream += &event;
            if !(parsed["usage"].is_object() && parsed["choices"] == json!([])) {
                visible += &event;
            }
        }
        for (hides_usage, expected) in [(false, &stream), (true, &visible)] {
            let format = BodyFormat::Events { hides_usage };
            let (output, usage) = read_response(format, random_chunks(rng, stream.as_bytes()), true);
            assert_eq!(String::from_utf8_lossy(&output), **expected, "{stream:?}");
            assert_eq!(
                (!usage.is_estimated).then_some(usage),
                (input > 0).then(|| reported(input, 5)),
                "{stream:?}"
            );
        }
        let damaged = mutate(rng, stream);
        for format in [EVENTS, BodyFormat::Whole] {
            assert_eq!(read_response(format, random_chunks(rng, &damaged), true).0, damaged);
        }
        read_response(BodyFormat::Events { hides_usage: true }, random_chunks(rng, &damaged), true);
    }
}

#[test]
fn ambiguous_and_invalid_requests_are_refused() {
    let nested = format!(r#"{{"model":"a","x":{}{}}}"#, "[".repeat(128), "]".repeat(128));
    for body in [
        r#"{"model":"a","model":"a"}"#,
        r#"{"model":"a","mod\u0065l":"b"}"#,
        r#"{"model":"a","MODEL":"b"}"#,
        r#"{"model":"a","model\u0000":"b"}"#,
        r#"{"model":"a","ſtream":true}"#,
        r#"{"model":"a","max_to\u212aens":9}"#,
        r#"{"model":"a","max_tokens":1,"max_tokens":9}"#,
        r#"{"model":"a","stream":1}"#,
        r#"{"model":"a","stream_options":{"include_usage":true,"include_usage":false}}"#,
        r#"{"model":"a","stream_options":{"include_usage":true,"Include_Usage":false}}"#,
        r#"{"model":"a"}{"model":"b"}"#,
        r#"{"model":["a"]}"#,
        r#"[{"model":"a"}]"#,
        "",
        &nested,
    ] {
        assert!(
            matches!(parse_request(body, Api::of_path("/")), Err(ProxyError::InvalidModelRequest(_))),
            "{body}"
        );
    }
    assert!(parse_request(b"{\"model\":\"a\",\"x\":\"\xff\"}", Api::of_path("/")).is_err());
    assert_eq!(
        parse_request(r#"{"mod\u0065l":"a\/b"}"#, Api::of_path("/")).unwrap().model.unwrap().name,
        "a/b"
    );
}

#[test]
fn a_request_is_estimated_by_its_size_and_its_limits() {
    let estimate = |path, members: &str| {
        parse_request(format!(r#"{{"model":"a",{members}}}"#), Api::of_path(path)).unwrap().estimate
    };
    for (path, members, output) in [
        ("/v1/chat/completions", r#""max_tokens":10,"max_completion_tokens":20,"n":3"#, 60),
        ("/v1/chat/completions", r#""max_tokens":"1e3""#, 1000),
        ("/v1/chat/completions", r#""max_tokens":-1"#, 1024),
        ("/v1/chat/completions", r#""max_tokens":1e99,"n":1e99"#, 1 << 30),
        ("/v1/completions", r#""max_tokens":10,"prompt":["a","b"]"#, 20),
        ("/v1/responses/", r#""max_output_tokens":7"#, 7),
        ("/v1/embeddings", r#""input":"a""#, 0),
    ] {
        assert_eq!(estimate(path, members).output, output, "{members}");
    }
    assert_eq!(estimate("/v1/messages/count_tokens", r#""x":1"#), Estimate::default());
    let input =
        |content: &str| estimate("/", &format!(r#""x":{{"url":"{}"}}"#, content.repeat(20_000))).input;
    assert_eq!([input("AAAA") / 100, input("the ") / 100], [16, 200]);
}

#[test]
fn whole_responses_report_their_usage_in_every_format() {
    for (body, expected) in [
        (
            r#"{"usage":{"prompt_tokens":7,"completion_tokens":3,"prompt_tokens_details":{"cached_tokens":5}}}"#,
            cached(reported(7, 3), 5, 0),
        ),
        (
            r#"{"usage":{"prompt_tokens":7,"completion_tokens":3,"cache_read_input_tokens":5}}"#,
            cached(reported(7, 3), 5, 0),
        ),
        (r#"{"usage":{"prompt_tokens":7,"completion_tokens":3,"total_tokens":14}}"#, reported(7, 7)),
        (r#"{"data":[{"embedding":[0.5]}],"usage":{"prompt_tokens":7,"total_tokens":7}}"#, reported(7, 0)),
        (r#"{"usage":{"total_tokens":7}}"#, reported(7, 0)),
        (
            r#"{"usage":{"input_tokens":7,"cache_read_input_tokens":20,"cache_creation_input_tokens":100,"output_tokens":3}}"#,
            cached(reported(127, 3), 20, 100),
        ),
        (
            "{\"response\":\"Hello\"}\n{\"response\":\"\",\"prompt_eval_count\":7,\"eval_count\":3}\n",
            reported(7, 3),
        ),
        (r#"{"choices":[{"message":{"content":"12345678"}}]}"#, estimated(500, 2)),
        (
            r#"{"choices":[{"text":"12345678"}],"usage":{"prompt_tokens":0,"completion_tokens":0}}"#,
            estimated(500, 2),
        ),
        (r#"{"data":[{"b64_json":"AAAA"}],"metadata":{"usage":{"prompt_tokens":1}}}"#, estimated(500, 200)),
        (r#"{"error":{"message":"overloaded"}}"#, estimated(500, 0)),
        ("ID3 sound", estimated(500, 200)),
    ] {
        assert_eq!(read_response(BodyFormat::Whole, vec![body.into()], true).1, expected, "{body}");
    }
}

#[test]
fn streams_report_cumulative_usage_and_are_estimated_until_then() {
    let text =
        json!({ "type": "content_block_delta", "delta": { "type": "text_delta", "text": "12345678" } });
    let usage = json!({ "input_tokens": 7, "cache_read_input_tokens": 20, "output_tokens": 1 });
    let start = json!({ "type": "message_start", "message": { "usage": usage } });
    let end = json!({ "type": "message_delta", "usage": { "input_tokens": null, "output_tokens": 9 } });
    let messages = events(&[start, text.clone(), text, end]);
    let until = |count: usize| read_response(EVENTS, messages[..count].to_vec(), false).1;
    assert_eq!(
        [0, 1, 3, 4].map(until),
        [
            estimated(500, 0),
            cached(estimated(27, 1), 20, 0),
            cached(estimated(27, 5), 20, 0),
            cached(reported(27, 9), 20, 0)
        ]
    );

    for kind in ["response.completed", "response.incomplete", "response.failed"] {
        let response =
            json!({ "output": [{ "text": "Hi" }], "usage": { "input_tokens": 7, "output_tokens": 3 } });
        let stream = events(&[json!({ "delta": "Hi" }), json!({ "type": kind, "response": response })]);
        assert_eq!(read_response(EVENTS, stream, true).1, reported(7, 3));
    }
}

#[test]
fn a_stream_that_is_left_between_its_finish_reason_and_its_usage_costs_the_output_limit() {
    let choice = |reason: Value| json!({ "choices": [{ "delta": { "content": "12345678" }, "finish_reason": reason }] });
    let mut stream = events(&[json!(null), json!(""), json!("stop")].map(choice));
    let until = |stream: &[Bytes], count: usize| read_response(EVENTS, stream[..count].to_vec(), false).1;
    assert_eq!([2, 3].map(|count| until(&stream, count)), [estimated(500, 4), estimated(500, 200)]);
    assert_eq!(read_response(EVENTS, stream.clone(), true).1, estimated(500, 6));
    stream.push("data: [DONE]\n\n".into());
    assert!(until(&stream, 4).tokens.output < 10, "a provider without usage costs only the text");
    stream[3] = events(&[json!({ "usage": { "prompt_tokens": 7, "completion_tokens": 90 } })]).remove(0);
    assert_eq!(until(&stream, 4), reported(7, 90));
}

#[test]
fn the_usage_is_due_from_the_finish_reason_of_the_last_choice_until_it_arrives() {
    let finish = json!({ "choices": [{ "finish_reason": "stop" }] });
    let stream = [finish.clone(), finish, json!({ "usage": { "completion_tokens": 9 } })];
    let is_due = |count: usize| tally_of(&stream[..count]).is_usage_due(Estimate { choices: 2, ..ESTIMATE });
    assert_eq!([0, 1, 2, 3].map(is_due), [false, false, true, false]);
}

#[test]
fn ollamas_images_are_estimated_as_media_and_the_text_after_them_is_not() {
    let long = "AAAA".repeat(20_000);
    for (members, hundreds) in [
        (format!(r#""images":["{long}","{long}"]"#), 32),
        (format!(r#""messages":[{{"images":["{long}"]}}]"#), 16),
        (format!(r#""messages":[{{"images":[],"content":"{long}"}}]"#), 200),
        (format!(r#""images":[],"input":["{long}"]"#), 200),
    ] {
        let request = parse_request(format!(r#"{{"model":"a",{members}}}"#), Api::of_path("/")).unwrap();
        assert_eq!(request.estimate.input / 100, hundreds);
    }
}

#[test]
fn a_large_event_is_not_withheld() {
    let (mut reader, mut tally) =
        (ResponseReader::new(BodyFormat::Events { hides_usage: true }), UsageTally::default());
    assert!(reader.read(r#"data: {"usage":{},"x":""#.into(), &mut tally).is_empty());
    assert_eq!(reader.read(vec![b'a'; 20_000].into(), &mut tally).len(), 20_023);
    assert_eq!(reader.read("\"}\n\n".into(), &mut tally), "\"}\n\n");
}

#[test]
fn the_key_is_masked_in_any_chunks() {
    let (rng, key) = (&mut StdRng::seed_from_u64(4), "sk-sk-0123456789");
    for _ in 0..1_000 {
        let text: String = (0..6).map(|_| *[key, "sk-", "sk-sk-01", "s", " "].choose(rng).unwrap()).collect();
        let (mut mask, mut output) = (Replacer::new(key, None), Vec::new());
        for chunk in random_chunks(rng, text.as_bytes()) {
            output.extend(mask.apply(chunk, false));
        }
        output.extend(mask.apply(Bytes::new(), true));
        assert_eq!(String::from_utf8_lossy(&output), text.replace(key, &"*".repeat(key.len())));
    }
}

#[test]
fn retry_after_is_read_in_all_its_forms() {
    for (headers, millis) in [
        (&[("retry-after", "2")][..], Some(2000)),
        (&[("retry-after", "0.5")], Some(500)),
        (&[("retry-after", "2"), ("retry-after-ms", "1500")], Some(1500)),
        (&[("retry-after", "Thu, 01 Jan 1970 00:00:09 GMT")], Some(9000)),
        (&[("retry-after", "999999")], Some(3_600_000)),
        (&[("retry-after", "-1"), ("retry-after-ms", "NaN")], None),
    ] {
        let map: HeaderMap = headers
            .iter()
            .map(|(name, value)| (HeaderName::from_static(name), HeaderValue::from_static(value)))
            .collect();
        assert_eq!(
            requested_delay(&map, SystemTime::UNIX_EPOCH),
            millis.map(Duration::from_millis),
            "{headers:?}"
        );
    }
}

#[test]
fn a_failed_response_costs_no_output_and_a_compaction_is_counted() {
    let output_of = |event: Value| {
        read_response(BodyFormat::Events { hides_usage: false }, events(&[event]), true).1.tokens.output
    };
    assert_eq!(
        output_of(json!({ "type": "response.failed", "response": { "error": { "code": "server_error" } } })),
        0
    );
    assert_eq!(output_of(json!({ "type": "error", "code": "server_error", "message": "sorry" })), 0);
    let iterations = [(1800, 35), (230, 10)]
        .map(|(input, output)| json!({ "input_tokens": input, "output_tokens": output }));
    let event = json!({ "usage": { "input_tokens": 230, "output_tokens": 10, "iterations": iterations } });
    assert_eq!(
        read_response(BodyFormat::Events { hides_usage: false }, events(&[event]), true).1,
        reported(2030, 45)
    );
}

#[test]
fn a_request_reserves_all_its_choices_and_a_text_document_is_not_media() {
    let parse = |body: Value, path| parse_request(body.to_string(), Api::of_path(path)).unwrap();
    assert_eq!(parse(json!({ "model": "m" }), "/chat/completions").output_max(), None);
    assert_eq!(parse(json!({ "model": "m", "n": 8 }), "/chat/completions").output_max(), Some(8192));
    assert_eq!(parse(json!({ "model": "m" }), "/moderations").output_max(), Some(0));
    let table = json!({ "model": "m", "messages": [{ "source": { "data": "1,2\n".repeat(10_000) } }] });
    assert!(parse(table, "/messages").estimate.input > 10_000);
}

#[test]
fn models_are_found_in_tools_and_fallbacks_but_not_in_the_clients_own_data() {
    let body = r#"{"model":"own","fallbacks":[{"model":"a"}],"Models":["b"],"to\u006fls":[{"type":"advisor","MODEL":"c"},
        {"input_schema":{"properties":{"model":{"default":"x"}}}}],"metadata":{"model":"x"},"fallbacks":"d",
        "messages":[{"model":"x","content":[{"input":{"model":"x"}},{"tool":{"definition":{"model":"e"}}}]}]}"#;
    let request = parse_request(body, Api::of_path("/v1/messages")).unwrap();
    assert_eq!(request.references.iter().map(|own| &*own.name).collect::<String>(), "abcde");
}

#[test]
fn a_path_gets_the_targets_model_and_base_path() {
    let azure = "/openai/deployments/fast/chat/completions?api-version=1";
    for (uri, base_path, expected) in [
        (azure, None, "/openai/deployments/org%2Fbig/chat/completions?api-version=1"),
        (azure, Some("/v1"), "/v1/chat/completions"),
        ("/ai/v1/chat/completions?a=1", Some("/v1beta/openai"), "/v1beta/openai/chat/completions?a=1"),
        ("/chat/completions", Some("/api/v1"), "/api/v1/chat/completions"),
        ("/v1/responses/resp_1", Some(""), "/responses/resp_1"),
        ("/v1beta/models/fast:generateContent", None, "/v1beta/models/org%2Fbig:generateContent"),
        ("/models/chat/completions", None, "/models/chat/completions"),
        ("/engines/v1/completions", None, "/engines/v1/completions"),
    ] {
        let uri = http::Uri::from_static(uri);
        let segment = path::find_model(uri.path()).unwrap().map(|range| (range, "org/big"));
        assert_eq!(path::for_target(&uri, segment, base_path).unwrap(), expected);
    }
    assert!(path::find_model("/deployments/a/Deployments/b/completions").is_err());
}

#[test]
fn errors_in_a_body_are_attributed_to_their_cause() {
    for (event, fault) in [
        (json!({ "type": "error", "error": { "type": "overloaded_error" } }), Some(Fault::Provider)),
        (
            json!({ "type": "error", "code": "context_length_exceeded", "message": "long" }),
            Some(Fault::Context),
        ),
        (json!({ "response": { "error": { "code": "insufficient_quota" } } }), Some(Fault::Account)),
        (
            json!({ "error": { "type": "invalid_request_error", "message": "Your credit balance is too low." } }),
            Some(Fault::Account),
        ),
        (json!({ "error": { "code": 400 } }), Some(Fault::Client)),
        (json!({ "error": "out of memory" }), Some(Fault::Unknown)),
        (json!({ "type": "response.created", "response": { "error": null } }), None),
    ] {
        let tally = tally_of(std::slice::from_ref(&event));
        assert_eq!((tally.fault, tally.has_output), (fault, false), "{event}");
    }
}

#[test]
fn the_tokens_of_tools_and_of_the_providers_fallbacks_belong_to_their_own_models() {
    let step =
        |kind, input| json!({ "type": kind, "model": "large", "input_tokens": input, "output_tokens": 1 });
    let steps =
        |list: &[Value]| json!({ "usage": { "input_tokens": 7, "output_tokens": 1, "iterations": list } });
    let tools = json!({ "image_gen": { "input_tokens": 50 }, "web_search": { "num_requests": 1 } });
    for (event, own, other) in [
        (steps(&[step("message", 7), step("advisor_message", 50)]), reported(7, 1), ("large", 50)),
        (steps(&[step("fallback_message", 7)]), reported(0, 0), ("large", 7)),
        (
            json!({ "response": { "usage": step("", 7), "tool_usage": tools } }),
            reported(7, 1),
            ("(tools)", 50),
        ),
    ] {
        let mut tally = tally_of(&[event.clone(), event]);
        assert_eq!(tally.usage(ESTIMATE, Work::Complete), own);
        let others: Vec<_> = tally.other_models().map(|(model, tokens)| (model, tokens.input)).collect();
        assert_eq!(others, [(other.0.into(), other.1)]);
    }
}

#[test]
fn unseen_work_is_estimated_by_its_duration_up_to_the_output_limit() {
    let after = |seconds| {
        UsageTally::default().usage(ESTIMATE, Work::Interrupted { unseen: Duration::from_secs(seconds) })
    };
    assert_eq!([0, 1, 600].map(after), [0, 100, 200].map(|output| estimated(500, output)));
}

#[test]
fn a_stream_that_is_closed_at_its_end_marker_is_not_charged_for_unseen_work() {
    let finish = json!({ "choices": [{ "delta": {}, "finish_reason": "stop" }] });
    let no_output = json!({ "usage": { "prompt_tokens": 70, "completion_tokens": 0 } });
    // Without a report, the bytes of the marker count as two tokens.
    for (stream, expected) in
        [(vec![finish.clone(), no_output], reported(70, 0)), (vec![finish], estimated(500, 2))]
    {
        let mut tally = tally_of(&stream);
        ResponseReader::new(EVENTS).read(Bytes::from_static(b"data: [DONE]\n\n"), &mut tally);
        assert_eq!(tally.usage(ESTIMATE, Work::Interrupted { unseen: Duration::from_secs(1) }), expected);
    }
}

#[test]
fn one_report_for_each_choice_is_added_up_and_repeated_text_is_not() {
    let report = json!({ "usage": { "prompt_tokens": 3, "completion_tokens": 5, "total_tokens": 8 } });
    let usage = |(prompts, choices)| {
        tally_of(&vec![report.clone(); 3]).usage(Estimate { prompts, choices, ..ESTIMATE }, Work::Complete)
    };
    assert_eq!([(1, 1), (1, 3), (3, 1)].map(usage), [reported(3, 5), reported(3, 15), reported(9, 15)]);
    let stream =
        [json!({ "delta": "12345678" }), json!({ "type": "response.output_text.done", "text": "12345678" })];
    assert_eq!(read_response(EVENTS, events(&stream), false).1, estimated(500, 2));
}

#[test]
fn a_whole_batch_is_estimated_only_if_it_comes_from_llama_cpp() {
    let choice = json!({ "text": "word".repeat(5), "finish_reason": "length" });
    let mut batch = json!({ "choices": [choice, choice, choice], "usage": { "prompt_tokens": 3, "completion_tokens": 5 } });
    let usage = |batch: &Value| {
        tally_of(std::slice::from_ref(batch)).usage(Estimate { prompts: 3, ..ESTIMATE }, Work::Complete)
    };
    assert_eq!(usage(&batch), reported(3, 5));
    batch["timings"] = json!({});
    assert_eq!(usage(&batch), estimated(500, 15));
    batch["choices"][2] = json!({ "text": "word", "finish_reason": "stop" });
    assert_eq!(usage(&batch), estimated(500, 11));
}

#[test]
fn reasoning_that_a_provider_repeats_under_another_key_counts_once() {
    let text = "word".repeat(10);
    for delta in [
        json!({ "reasoning": text, "reasoning_details": [{ "text": text }], "tool_calls": [{ "arguments": "word" }] }),
        json!({ "reasoning": text, "reasoning_content": text, "content": "word" }),
    ] {
        let stream = events(&[json!({ "choices": [{ "delta": delta }] })]);
        assert_eq!(read_response(EVENTS, stream, false).1, estimated(500, 11), "{delta}");
    }
}

#[test]
fn escapes_do_not_change_an_estimate() {
    let estimates = ["ж€😀/", r"\u0436\u20ac\ud83d\ude00\/"].map(|text| {
        let body = format!(r#"{{"instructions":"{0}","input":"{0}"}}"#, text.repeat(100));
        let request = parse_request(body, Api::of_path("/v1/responses")).unwrap();
        let event = format!("data: {{\"delta\":\"{}\"}}\n\n", text.repeat(100));
        (request.estimate.input, request.stored_tokens, read_response(EVENTS, vec![event.into()], false).1)
    });
    assert_eq!(estimates[0], estimates[1]);
    assert_eq!(estimates[0].2, estimated(500, 250));
}

#[test]
fn loading_a_model_of_ollama_is_free() {
    let usage = |reason| {
        tally_of(&[json!({ "response": "", "done_reason": reason })]).usage(ESTIMATE, Work::Complete)
    };
    assert_eq!(["load", "unload", "stop"].map(usage), [reported(0, 0), reported(0, 0), estimated(500, 200)]);
}

#[test]
fn only_the_input_of_a_request_adds_to_its_stored_conversation() {
    let body = json!({ "model": "m", "instructions": "word".repeat(900), "input": "word".repeat(100), "max_output_tokens": 900 });
    let tokens =
        parse_request(body.to_string(), Api::of_path("/v1/responses")).unwrap().stored_tokens.unwrap();
    assert!((100..110).contains(&tokens), "{tokens}");
}

#[test]
fn the_last_input_of_a_stream_replaces_the_first_unless_it_is_a_placeholder() {
    let usage = |(input, cache_read): (u64, u64)| json!({ "input_tokens": input, "cache_read_input_tokens": cache_read, "output_tokens": 9 });
    for (first, last, input, cached_input) in [
        ((900, 0), (20, 880), 900, 880),
        ((900, 0), (0, 900), 900, 900),
        ((900, 0), (700, 0), 700, 0),
        ((20, 880), (0, 0), 900, 880),
        ((20, 880), (120, 880), 1000, 880),
        ((0, 0), (20, 880), 900, 880),
    ] {
        let mut tally = tally_of(&[
            json!({ "type": "message_start", "message": { "usage": usage(first) } }),
            json!({ "type": "message_delta", "usage": usage(last) }),
        ]);
        assert_eq!(
            tally.usage(ESTIMATE, Work::Complete),
            cached(reported(input, 9), cached_input, 0),
            "{first:?} {last:?}"
        );
    }
}

#[test]
fn the_usage_is_due_after_the_end_of_an_item_until_the_next_item_begins() {
    for kind in ["response.output_text.done", "content_block_stop"] {
        let stream =
            [json!({ "type": "ping" }), json!({ "type": kind }), json!({ "type": "content_block_start" })];
        let is_due = |count: usize| tally_of(&stream[..count]).is_usage_due(ESTIMATE);
        assert_eq!([1, 2, 3].map(is_due), [false, true, false], "{kind}");
    }
}

#[test]
fn neither_an_empty_answer_nor_a_broken_connection_costs_the_output_limit() {
    let finish = [json!({ "choices": [{ "delta": { "content": "" }, "finish_reason": "content_filter" }] })];
    let (mut empty, mut broken) = (tally_of(&finish), tally_of(&finish));
    (empty.expects_answer, broken.has_broken) = (true, true);
    assert_eq!(empty.usage(ESTIMATE, Work::Complete), estimated(500, 0));
    assert_eq!(broken.usage(ESTIMATE, Work::Interrupted { unseen: Duration::ZERO }), estimated(500, 0));
}
