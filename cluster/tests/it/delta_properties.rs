//! Checks that a document's delta has the same effect as its whole text.

use gogate_cluster::state::{Command, DocumentDelta, NewDocument, Outcome, State};
use proptest::prelude::*;

const TEXT: &str = "([abé]{0,2}\n){0,12}[aé]?";

fn document(content: &str, expected: u64) -> NewDocument {
    NewDocument { expected: Some(expected), content: content.into(), by: String::new(), at_ms: 0 }
}

fn apply(state: &mut State, command: Command) -> Outcome {
    state.apply(command, 0, &mut Vec::new())
}

fn state_with(content: &str) -> State {
    let mut state = State::default();
    apply(&mut state, Command::PutDocument(document(content, 0)));
    apply(&mut state, Command::ActivateDocument { version: 1 });
    state
}

proptest! {
    #[test]
    fn a_delta_has_the_effect_of_the_whole_text(old in TEXT, new in TEXT, rival in TEXT, rival_steps in 0..3usize) {
        let mut state = state_with(&old);
        let delta = DocumentDelta::new(state.documents().current().unwrap(), &new);
        let rival = [Command::PutDocument(document(&rival, 1)), Command::ActivateDocument { version: 2 }];
        for command in rival.into_iter().take(rival_steps) {
            apply(&mut state, command);
        }
        let mut twin = state.clone();
        let outcome = apply(&mut state, Command::PutDelta { delta, document: document("", 1) });
        prop_assert_eq!(outcome, apply(&mut twin, Command::PutDocument(document(&new, 1))));
        prop_assert_eq!(state, twin);
    }
}

#[test]
fn a_delta_of_scattered_changes_is_small_and_fits_only_its_base() {
    let old =
        (0..5000).map(|number| format!("- name: r{number}\n  service: api\n")).collect::<Vec<_>>().concat();
    let new = old.replace("r7\n", "first\n").replace("r4000\n", "r4000\n  timeout: 1s\n");
    let delta = DocumentDelta::new(state_with(&old).documents().current().unwrap(), &new);
    assert!(delta.size() < 300, "{delta:?}");
    let outcome =
        apply(&mut state_with(&old.to_uppercase()), Command::PutDelta { delta, document: document("", 1) });
    assert!(matches!(outcome, Outcome::Refused(_)));
}
