//! Tests the parsing and checking of well-formed and malformed logs.

use super::*;
use crate::linearizability::{self, Limits, SearchResult};

fn check_log<M: LogModel>(format: Format, log: &str) -> SearchResult {
    let keys = read::<M>(format, log.as_bytes()).unwrap();
    let limits = Limits::with_timeout(std::time::Duration::from_secs(60));
    let findings =
        keys.iter().map(|key_log| linearizability::search(&key_log.model, &key_log.history, limits));
    findings.into_iter().find(|result| *result != SearchResult::Valid).unwrap_or(SearchResult::Valid)
}

#[track_caller]
fn assert_register_log(log: &str, valid: bool) {
    let log = log.replace("- ", "INFO  jepsen.util - ");
    assert_eq!(check_log::<Register>(Format::Jepsen, &log) == SearchResult::Valid, valid, "{log}");
}

#[track_caller]
fn assert_kv_log(log: &str, valid: bool) {
    assert_eq!(check_log::<KvModel>(Format::Edn, log) == SearchResult::Valid, valid, "{log}");
}

#[track_caller]
fn assert_parse_error(format: Format, log: &str, number: u64, part: &str) {
    let error = match format {
        Format::Jepsen => read::<Register>(format, log.as_bytes()).map(|_| ()),
        Format::Edn => read::<KvModel>(format, log.as_bytes()).map(|_| ()),
    };
    let text = error.expect_err("the log must be rejected").to_string();
    assert!(text.starts_with(&format!("{number}: ")) && text.contains(part), "{text}");
}

#[test]
fn a_register_is_nil_until_it_is_written() {
    assert_register_log("- 0\t:invoke\t:read\tnil\n- 0\t:ok\t:read\tnil", true);
    assert_register_log("- 0\t:invoke\t:read\tnil\n- 0\t:ok\t:read\t0", false);
    assert_register_log(
        "- 0   :invoke :write  3\n- 0   :ok     :write  3\n- 1 :invoke :read nil\n- 1 :ok :read 3",
        true,
    );
    assert_register_log(
        "- 0 :invoke :write 3\n- 0 :ok :write 3\n- 1 :invoke :read nil\n- 1 :ok :read nil",
        false,
    );
}

#[test]
fn only_a_successful_compare_and_set_changes_the_register() {
    let written = "- 0 :invoke :write 3\n- 0 :ok :write 3\n- 0 :invoke :cas [3 4]\n";
    assert_register_log(
        &format!("{written}- 0 :ok :cas [3 4]\n- 1 :invoke :read nil\n- 1 :ok :read 4"),
        true,
    );
    assert_register_log(
        &format!("{written}- 0 :ok :cas [3 4]\n- 1 :invoke :read nil\n- 1 :ok :read 3"),
        false,
    );
    assert_register_log(
        &format!("{written}- 0 :fail :cas [3 4]\n- 1 :invoke :read nil\n- 1 :ok :read 3"),
        true,
    );
    assert_register_log(
        &format!("{written}- 0 :fail :cas [3 4]\n- 1 :invoke :read nil\n- 1 :ok :read 4"),
        false,
    );
}

#[test]
fn call_without_a_return_may_take_effect_at_any_time_or_never() {
    for end in ["- 0 :info :write :timed-out\n", ""] {
        let written = format!("- 0 :invoke :write 3\n{end}- 1 :invoke :write 4\n- 1 :ok :write 4\n");
        let read = |process: u8, value: u8| {
            format!("- {process} :invoke :read nil\n- {process} :ok :read {value}\n")
        };
        assert_register_log(&format!("{written}{}", read(1, 4)), true);
        assert_register_log(&format!("{written}{}", read(1, 3)), true);
        assert_register_log(&format!("{written}{}{}", read(1, 4), read(2, 3)), true);
        assert_register_log(&format!("{written}{}{}{}", read(1, 4), read(2, 3), read(1, 4)), false);
    }
}

#[test]
fn failed_read_is_ignored() {
    assert_register_log(
        "- 0 :invoke :read nil\n- 0 :fail :read :timed-out\n- 1 :invoke :read nil\n- 1 :ok :read nil",
        true,
    );
}

#[test]
fn jepsen_lines_without_client_operations_are_skipped() {
    let log = "2014-05-20 INFO  jepsen.core - Worker 3 starting\n\n\
         2014-05-20 INFO [worker 1] jepsen.util - 1 :invoke :write 2\n\
         INFO  jepsen.util - :nemesis :info :start \"cut\"\n\
         INFO  jepsen.util - 1 :ok :write 2\n";
    let keys = read::<Register>(Format::Jepsen, log.as_bytes()).unwrap();
    assert_eq!(keys.len(), 1);
    assert_eq!(keys[0].descriptions, ["lines 3-5: process 1 :write 2"]);
}

#[test]
fn kv_operations_are_checked_per_key() {
    let append = "{:process 0, :type :invoke, :f :append, :key \"3\", :value \"x\"}\n\
         {:process 0, :type :ok, :f :append, :key \"3\", :value \"x\"}\n";
    let get = |key: &str, value: &str| {
        format!(
            "{{:process 1, :type :invoke, :f :get, :key \"{key}\", :value nil}}\n\
             {{:process 1, :type :ok, :f :get, :key \"{key}\", :value \"{value}\"}}\n"
        )
    };
    assert_kv_log(&format!("{append}{}", get("3", "x")), true);
    assert_kv_log(&format!("{append}{}", get("3", "")), false);
    assert_kv_log(&format!("{append}{}", get("4", "")), true);
    assert_kv_log(&format!("{append}{}", get("4", "x")), false);
    assert_kv_log(&format!("{append}{append}{}", get("3", "xx")), true);
    let put = append.replace(":append", ":put");
    assert_kv_log(&format!("{append}{put}{}", get("3", "x")), true);
}

#[test]
fn parse_error_reports_the_line_number() {
    let jepsen = |lines: &str| lines.replace("- ", "INFO  jepsen.util - ");
    for (log, number, part) in [
        ("- 0 :invoke :read nil\n- 0 :done :read nil", 2, ":done"),
        ("- x :invoke :read nil", 1, "`x`"),
        ("- 0 :invoke read nil", 1, "`read`"),
        ("- 0 :invoke :pop nil", 1, ":pop"),
        ("\n- 0 :invoke :cas 3", 2, "[0 3]"),
        ("- 0 :invoke :write [1", 1, "`]` is missing"),
        ("- 0 :invoke :write", 1, "missing"),
        ("- 0 :ok :read 1", 1, "without a pending call"),
        ("- 0 :invoke :read nil\n- 0 :ok :write 1", 2, "line 1"),
    ] {
        assert_parse_error(Format::Jepsen, &jepsen(log), number, part);
    }
    let invoke = "{:process 0, :type :invoke, :f :get, :key \"1\", :value nil}\n";
    for (log, number, part) in [
        ("what", 1, "not a map"),
        ("{:process 0, :type :invoke, :key \"1\"}", 1, ":f"),
        ("{:type :invoke, :f :get}", 1, ":process"),
        ("{:process 0, :f :get}", 1, ":type"),
        ("{:process 0, :type :invoke, :f :read}", 1, ":read"),
        ("{:process 0, :type :invoke, :f :put, :value [1]}", 1, "not a single value"),
        (
            &*format!("{invoke}{{:process 0, :type :ok, :f :get, :key \"2\", :value \"\"}}"),
            2,
            "a different function or key",
        ),
    ] {
        assert_parse_error(Format::Edn, log, number, part);
    }
}

#[test]
fn a_log_without_operations_is_not_valid() {
    let log = "INFO  jepsen.core - nothing\n";
    assert!(matches!(read::<Register>(Format::Jepsen, log.as_bytes()), Err(LogError::Empty)));
    assert!(matches!(read::<KvModel>(Format::Edn, "".as_bytes()), Err(LogError::Empty)));
}
