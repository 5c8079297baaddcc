//! Tests with malformed and malicious documents.

use super::{
    super::super::{node_file, problem::PROBLEMS_MAX},
    *,
};

/// Measures thread CPU time, so that load on the machine cannot fail a timing test.
struct CpuTime(Duration);

impl CpuTime {
    fn now() -> Self {
        let now = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        Self(now.try_into().unwrap())
    }

    fn elapsed(&self) -> Duration {
        Self::now().0 - self.0
    }
}

/// Asserts that `text` has exactly one problem, and returns it.
fn only_problem(text: &str) -> String {
    let problems = document(text).unwrap_err();
    assert_eq!(problems.len(), 1, "{problems:?}");
    problems[0].in_file("f")
}

#[test]
fn control_characters_and_broken_syntax_are_reported_with_a_line() {
    check("a: b\0: c", "f:1: a NUL byte in the text (remove it)");
    let tab = only_problem("services:\n\tapi: {}\n");
    assert!(tab.starts_with("f:2: ") && tab.ends_with("(indent with spaces, not tabs)"), "{tab}");
    let open = only_problem("services: { api: {}\n");
    assert!(open.starts_with("f:"), "{open}");
    let control = "services: { s: { endpoints: [{ address: \"a\\0\\e[31m:80\" }] } }";
    check(control, "f:1: services.s.endpoints[0].address: `a\\u{0}\\u{1b}[31m` is not a host name");
}

#[test]
fn common_syntax_errors_get_specific_messages() {
    let head = "services:\n    api: {}\n";
    for (text, expected) in [
        (
            &*format!("{head}   cart: {{}}\n"),
            "f:3: this line is indented by 3, its neighbours by 4 (indent what belongs together alike)",
        ),
        (
            &format!("{head}     cart: {{}}\n"),
            "f:3: this line is indented by 5, its neighbours by 4 (indent what belongs together alike)",
        ),
        (
            "routes:\n  - name: a\n     service: b\n",
            "f:3: this line is indented by 5, its neighbours by 4 (indent what belongs together alike)",
        ),
        (
            "routes:\n  - name: a\n   service: b\n",
            "f:3: this line is indented by 3, its neighbours by 4 (indent what belongs together alike)",
        ),
        (
            "routes:\n  - name: a\n    match: { host: *.example.com }\n",
            "f:3: `*` begins an alias, and there is no anchor of its name before (quote a value that begins with `*`)",
        ),
        ("a: *\n", "f:1: no value can begin with `*` (quote a value that begins with `*`)"),
        ("a: @b\n", "f:1: no value can begin with `@` (quote a value that begins with `@`)"),
        ("a: [%b]\n", "f:1: no value can begin with `%` (quote a value that begins with `%`)"),
        (
            "services\n  api: {}\n",
            "f:1: this line has no colon (write `KEY: VALUE`, or `KEY:` above what belongs to it)",
        ),
        (
            "services:\n  api\n  cart: {}\n",
            "f:2: this line has no colon (write `KEY: VALUE`, or `KEY:` above what belongs to it)",
        ),
        (
            "a:\n  - b\n  c: d\n",
            "f:3: this line is in a list and does not begin with `- ` (begin it with `- `, or indent it by less)",
        ),
        (
            "routes:\n  - name:a\n    service: b\n",
            "f:2: there is no space after the colon (write `KEY: VALUE`)",
        ),
        ("services:\n  a:{}\n  b: {}\n", "f:2: there is no space after the colon (write `KEY: VALUE`)"),
        (
            "routes:\n  - name:\u{a0}a\n    service: b\n",
            "f:2: a non-breaking space (U+00A0) follows the colon (replace it with an ordinary space)",
        ),
        (
            "services:\u{3000}\n  a: {}\n",
            "f:1: a special space (U+3000) follows the colon (replace it with an ordinary space)",
        ),
        ("```yaml\nservices: {}\n```\n", "f:1: this line is a code fence of Markdown (remove the line)"),
        ("services: {}\n```\n", "f:2: this line is a code fence of Markdown (remove the line)"),
        ("a: b: c\n", "f:1: a second `: ` on this line (put a value with a `: ` in it in quotes)"),
        (
            "a: { b: [c }\n",
            "f:1: expected `,` or `]`, for the `[` on line 1 (put commas between values, close what is open, and quote a value with `: `, a comma or a bracket in it)",
        ),
        ("a:\n  b: { c: d\n", "f:2: this `{` is never closed (add a `}`)"),
        ("// by a tool\n{ \"a\": 1 }\n", "f:1: `//` begins no comment (write `#`, or remove the line)"),
        ("a: }\n", "f:1: this bracket closes nothing (remove it, or put the value in quotes)"),
        ("a: \"b\nc: d\n", "f:1: the quote that begins here is not closed (close it)"),
        (
            "a: \"/[\\d]+\"\n",
            "f:1: `\\` begins an escape in double quotes, and there is none like this (put the value in single quotes: '\\d+')",
        ),
        (
            "a: \"b\" c\n",
            "f:1: something follows the closing quote (put the whole value in quotes, and write a quote inside as \\\")",
        ),
    ] {
        assert_eq!(only_problem(text), expected, "{text}");
    }
}

#[test]
fn deep_nesting_is_refused() {
    let flow = "[".repeat(100_000);
    let block = "- ".repeat(100_000);
    let keys: String = (0..2_000).map(|depth| format!("{}a:\n", " ".repeat(depth))).collect();
    for text in [flow, block, keys] {
        let problem = only_problem(&text);
        assert!(problem.ends_with("nested more than 64 levels deep"), "{problem}");
    }
}

#[test]
fn alias_expansion_is_limited_in_size_and_depth() {
    let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
    let mut chain = format!("a0: &a0 {}x{}\n", "[".repeat(50), "]".repeat(50));
    for level in 1..30 {
        let below = level - 1;
        bomb += &format!("a{level}: &a{level} [{}]\n", vec![format!("*a{below}"); 10].join(", "));
        chain += &format!("a{level}: &a{level} {}*a{below}{}\n", "[".repeat(50), "]".repeat(50));
    }
    let long = format!("a: &a \"{}\"\nb: [{}]\n", "x".repeat(1 << 20), vec!["*a"; 10_000].join(", "));
    assert!(only_problem(&bomb).contains("more than 1000000 values"));
    assert!(only_problem(&chain).contains("nested more than 64 levels"));
    assert!(only_problem(&long).contains("more than 1000000 values"));
    assert!(only_problem("a: &a [*a]").contains("alias inside the value"));
}

#[test]
fn an_endless_file_is_not_read_to_its_end() {
    let problem = yaml::read(Path::new("/dev/zero")).unwrap_err();
    assert_eq!(problem.to_string(), "the file has more than 8388608 bytes");
}

#[test]
fn large_documents_are_parsed_or_rejected_in_bounded_time() {
    let begin = CpuTime::now();
    let service = |n: usize| format!("  service-{n}: {{ endpoints: [{{ address: \"10.0.0.1:9000\" }}] }}\n");
    let route = |n: usize| format!("  - {{ name: r{n}, match: {{ path: /p{n} }}, service: service-{n} }}\n");
    let mut text = "services:\n".to_owned();
    text.extend((0..10_000).map(service));
    text += "routes:\n";
    text.extend((0..10_000).map(route));
    assert_eq!(valid(&text).routes.len(), 10_000);

    let wrong = text.replace("service: service-", "service: servize-");
    assert_eq!(document(&wrong).unwrap_err().len(), PROBLEMS_MAX + 1);
    let long_line = format!("routes: [{}]", "1,".repeat(400_000));
    assert_eq!(document(&long_line).unwrap_err().len(), PROBLEMS_MAX + 1);
    let unknown: String = (0..50_000).map(|n| format!("key{n}: 1\n")).collect();
    assert_eq!(document(&unknown).unwrap_err().len(), PROBLEMS_MAX + 1);
    let too_large = "#".repeat(yaml::TEXT_BYTES_MAX + 1);
    assert!(only_problem(&too_large).contains("more than 8388608"));
    assert!(only_problem(&"x".repeat(yaml::TEXT_BYTES_MAX)).contains("expected a mapping"));
    assert!(begin.elapsed() < Duration::from_secs(30), "took {:?}", begin.elapsed());
}

/// Fragments of YAML syntax that make the scanner look ahead or back.
const SYNTAX_FRAGMENTS: [&str; 24] = [
    "{", "}", "[", "]", ":", ": ", "- ", "\n", "\n  ", "\t", "&a ", "*a", "!!str ", "|\n", ">-\n", "\"", "'",
    "#", "? ", "<<: ", "%41", "\u{feff}", "é", "---\n",
];

#[test]
fn repeated_syntax_fragments_are_rejected_in_bounded_time() {
    let endless = [
        "a: ",
        "a:\n",
        "{a: ",
        "{a, ",
        "[a, ",
        "a ",
        "\"a\\\n",
        "&a a\n",
        "- a\n",
        "? a\n",
        "# a\n",
        "%TAG ! a\n",
    ];
    for piece in SYNTAX_FRAGMENTS.iter().chain(&endless) {
        for head in ["", "a: ", "[", "{", "\"", "|\n "] {
            let text = format!("{head}{}", piece.repeat((96 << 10) / piece.len()));
            let begin = CpuTime::now();
            document(&text).unwrap_err();
            assert!(begin.elapsed() < Duration::from_secs(5), "{head:?} {piece:?}: {:?}", begin.elapsed());
        }
    }
}

/// A seeded xorshift generator, so that failures are reproducible.
struct Xorshift(u64);

impl Xorshift {
    fn random_below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % bound as u64).unwrap()
    }
}

#[test]
fn no_edit_of_a_valid_document_panics_or_takes_long() {
    let original = include_str!("../../../../docs/examples/gateway.yaml");
    let lines: Vec<&str> = original.lines().collect();
    let mut valid_ones = 0;
    for seed in 1..=2_000_u64 {
        let mut random = Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut characters: Vec<char> = original.chars().collect();
        for _ in 0..=random.random_below(4) {
            let at = random.random_below(characters.len().max(1));
            match random.random_below(4) {
                0 => {
                    characters.drain(at..characters.len().min(at + 1));
                }
                1 => {
                    characters.splice(
                        at..at,
                        SYNTAX_FRAGMENTS[random.random_below(SYNTAX_FRAGMENTS.len())].chars(),
                    );
                }
                2 => {
                    let line = lines[random.random_below(lines.len())];
                    characters.splice(at..at, format!("\n{line}\n").chars());
                }
                _ => characters.truncate(at.max(1)),
            }
        }
        let text: String = characters.into_iter().collect();
        let begin = CpuTime::now();
        match document(&text) {
            Ok(_) => valid_ones += 1,
            Err(problems) => assert!(!problems.is_empty(), "seed {seed}"),
        }
        assert!(begin.elapsed() < Duration::from_secs(5), "seed {seed} took {:?}", begin.elapsed());
    }
    assert!(valid_ones > 0, "no edit left the document valid: the edits are too rough to test much");
}

#[test]
fn random_mixes_of_syntax_and_keys_do_not_panic() {
    const KEYS: [&str; 12] = [
        "routes",
        "services",
        "name",
        "match",
        "peers",
        "cluster",
        "node",
        "bind",
        "a",
        "10.0.0.1:80",
        "5s",
        "null",
    ];
    for seed in 1..=20_000_u64 {
        let mut random = Xorshift(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let length = 1 + random.random_below(40);
        let mut text = String::new();
        for _ in 0..length {
            match random.random_below(2) {
                0 => text += SYNTAX_FRAGMENTS[random.random_below(SYNTAX_FRAGMENTS.len())],
                _ => text += KEYS[random.random_below(KEYS.len())],
            }
        }
        // Ignore the results, because the test only checks for panics.
        let _ = (document(&text).is_ok(), node_file::check(&text).is_ok());
    }
}
