//! Tests that the history forgets no change of a part, whichever versions it drops.

use gogate_cluster::state::{
    Command, FORMAT, HISTORY, NewDocument, PART_HISTORY, State, VersionDescription, VersionSource,
    decode_state, encode_state,
};

use super::{run, save, status};
use crate::{
    configuration::rollouts::{LISTENERS, page, put},
    harness::{TestCluster, get},
};

#[test]
fn an_edit_of_the_whole_document_counts_for_a_quiet_part_after_many_other_changes() {
    let mut cluster = TestCluster::prepare(1);
    let mut command = crate::harness::gogate();
    command.env("GOGATE_ADMIN_CHANGE_RATE", "100000");
    cluster.start_node_with_command(0, command);
    cluster.wait_until_ready();
    let edit = |old: &str, new: &str| {
        put(&cluster, "", &get(cluster.admin(0), "/v1/config").unwrap().text().replace(old, new))
    };
    put(&cluster, "", &(LISTENERS.to_owned() + &page("home", 200)));
    let outdated = put(&cluster, "/parts/shop", &page("shop", 201));
    edit("201", "403");
    let dropped = edit("/home", "/home/x");
    (0..PART_HISTORY).for_each(|_| _ = edit("/home", "/home/x"));
    (0..HISTORY).for_each(|number| _ = put(&cluster, "/parts/busy", &page(&format!("busy{number}"), 200)));

    let release = save(&cluster, "shop.yaml", &page("shop", 202));
    for (version, code) in [(outdated, 1), (dropped, 0)] {
        run(
            &cluster,
            code,
            &["config", "apply", &release, "--part", "shop", "--if-version", &version.to_string()],
        );
    }
    run(&cluster, 0, &["config", "rollback", "--previous", "--part", "shop"]);
    assert_eq!(status(&cluster, "/shop", ""), 403);
}

#[test]
fn a_retained_version_inherits_the_revisions_of_dropped_versions_also_in_a_snapshot() {
    let mut state = State::default();
    let mut apply = |command| state.apply(command, 0, &mut Vec::new());
    apply(Command::RaiseFormat { to: FORMAT });
    for (version, part) in (1..).zip(["shop", "blog", "shop", "busy", "busy"]) {
        let description = VersionDescription {
            source: VersionSource::Api,
            parts: Some([part.into()].into()),
            withdrawn: [version].into(),
        };
        let document =
            NewDocument { expected: None, content: version.to_string().into(), by: String::new(), at_ms: 0 };
        apply(Command::Described { description, command: Box::new(Command::PutDocument(document)) });
        apply(Command::ActivateDocument { version });
    }
    apply(Command::TrimHistory { bytes_max: 0 });
    assert_eq!(decode_state(&encode_state(&state.freeze())).unwrap().documents(), state.documents());
    let (_, oldest) = state.documents().history_with_notes().next().unwrap();
    let revisions: Vec<_> = oldest
        .parts
        .iter()
        .flatten()
        .map(|(part, own)| (&**part, own.version, own.has_lost_predecessor))
        .collect();
    assert_eq!(revisions, [("blog", 2, false), ("busy", 4, false), ("shop", 3, true)]);
}

#[test]
fn a_rollback_with_a_version_does_not_undo_a_later_change() {
    let cluster = TestCluster::start(1);
    for holders in [&["ada"][..], &["ada", "bob"], &["ada", "bob", "eve"]] {
        cluster.apply(0, &super::document("keys", holders));
    }
    run(&cluster, 1, &["config", "rollback", "--previous", "--if-version", "2"]);
    assert_eq!(status(&cluster, "/admin", "eve"), 200);
    let output = run(&cluster, 0, &["config", "rollback", "--previous", "--if-version", "3"]);
    assert!(output.contains("this undoes version 3"), "{output}");
}

#[test]
fn a_repeated_apply_reports_the_trial_of_the_first() {
    let cluster = TestCluster::start(1);
    cluster.apply(0, &super::document("keys", &["ada"]));
    let file = save(&cluster, "next.yaml", &super::document("keys", &["ada", "bob"]));
    run(&cluster, 0, &["config", "apply", &file, "--confirm-within", "1h"]);
    let output = run(&cluster, 0, &["config", "apply", &file]);
    assert!(output.contains("version 2 is on trial"), "{output}");
}
