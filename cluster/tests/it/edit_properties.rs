//! Checks edits of the gateway document, the text that versions share, and the history of each part.

use gogate_cluster::{
    state::{Command, EDITS_SINCE, HISTORY, NewDocument, Outcome, PART_HISTORY, SharedText, Splice, State},
    storage::codec::{decode_state, encode_state},
};
use rand::{RngExt, SeedableRng, rngs::StdRng};

fn document(content: &str, expected: u64) -> NewDocument {
    NewDocument { expected: Some(expected), content: content.into(), by: String::new(), at_ms: 0 }
}

fn apply(state: &mut State, command: Command) -> Outcome {
    state.apply(command, 0, &mut Vec::new())
}

fn activate_staged(state: &mut State) -> u64 {
    let version = state.documents().staged_version().unwrap();
    apply(state, Command::ActivateDocument { version });
    version
}

fn state_with(content: &str) -> State {
    let mut state = State::default();
    apply(&mut state, Command::RaiseFormat { to: EDITS_SINCE });
    apply(&mut state, Command::PutDocument(document(content, 0)));
    activate_staged(&mut state);
    state
}

fn edit_command(state: &State, part: &str, splices: &[Splice]) -> Command {
    let base = state.documents().stored_current().unwrap();
    Command::edit_document(&base.text, splices, Some(part.into()), document("", base.version))
}

/// Activates a version with one more line, on behalf of `part`.
fn prepend_line(state: &mut State, part: &str) -> u64 {
    let command = edit_command(state, part, &[Splice { range: 0..0, text: format!("{part}\n") }]);
    apply(state, command);
    activate_staged(state)
}

/// Returns up to `count_max` lines. Many lines repeat, as in a real document.
fn random_lines(rng: &mut StdRng, count_max: usize) -> String {
    let count = rng.random_range(0..=count_max);
    let lines = (0..count).map(|_| format!("- {{ name: é{}, service: api }}\n", rng.random_range(0..50)));
    lines.collect::<Vec<_>>().concat()
}

/// Returns splices of all sizes, and the text that they produce.
fn random_splices(rng: &mut StdRng, text: &str) -> (Vec<Splice>, String) {
    let (mut splices, mut result, mut next) = (Vec::new(), String::new(), 0);
    let advance = |position: usize, distance: usize| {
        (position + distance..text.len()).find(|end| text.is_char_boundary(*end)).unwrap_or(text.len())
    };
    for _ in 0..rng.random_range(1..5) {
        let scale = [1, 40, 30_000][rng.random_range(0..3)];
        let start = advance(next, rng.random_range(0..60_000));
        let end = advance(start, rng.random_range(0..scale));
        let inserted = random_lines(rng, scale / 30);
        result = [&result, &text[next..start], &inserted].concat();
        splices.push(Splice { range: start..end, text: inserted });
        next = end;
    }
    (splices, result + &text[next..])
}

#[test]
fn an_edited_text_equals_the_same_text_stored_from_scratch() {
    for seed in 0..20 {
        let rng = &mut StdRng::seed_from_u64(seed);
        let mut text = random_lines(rng, 4000);
        let mut shared = SharedText::new(&text, &SharedText::default());
        for _ in 0..10 {
            let splices;
            (splices, text) = random_splices(rng, &text);
            let edited = shared.spliced(&splices).unwrap();
            assert!(*edited.render() == *text, "seed {seed}");
            assert_eq!(edited, SharedText::new(&text, &SharedText::default()), "seed {seed}");
            assert_eq!(shared.spliced(&edited.splices_from(&shared)).as_ref(), Some(&edited), "seed {seed}");
            shared = edited;
        }
    }
}

#[test]
fn an_edit_that_does_not_fit_the_current_text_is_refused() {
    let splice = |start, end| Splice { range: start..end, text: "x".to_owned() };
    let mut state = state_with("aé\nb\n");
    let invalid =
        [vec![splice(2, 3)], vec![splice(4, 9)], vec![splice(3, 1)], vec![splice(0, 4), splice(3, 5)]];
    let mut commands: Vec<_> = invalid.iter().map(|splices| edit_command(&state, "shop", splices)).collect();
    commands.push(edit_command(&state_with("another text\n"), "shop", &[splice(0, 1)]));
    for command in commands {
        assert!(matches!(apply(&mut state, command.clone()), Outcome::Refused(_)), "{command:?}");
    }
}

#[test]
fn a_snapshot_restores_all_versions_and_stores_their_common_text_once() {
    let text = (0..20_000).map(|number| format!("- name: r{number}\n")).collect::<Vec<_>>().concat();
    let mut state = state_with(&text);
    for number in 0..20 {
        prepend_line(&mut state, &format!("team-{}", number % 3));
    }
    let staged = edit_command(&state, "shop", &[Splice { range: 100_000..100_001, text: String::new() }]);
    apply(&mut state, staged);
    let snapshot = encode_state(&state.freeze());
    assert!(snapshot.len() < text.len() * 2, "{} bytes", snapshot.len());
    assert_eq!(decode_state(&snapshot).unwrap(), state);
}

#[test]
fn a_busy_part_does_not_displace_the_versions_of_other_parts() {
    let mut state = state_with("first\n");
    let quiet: Vec<_> = (0..PART_HISTORY + 2).map(|_| prepend_line(&mut state, "quiet")).collect();
    let busy: Vec<_> = (0..HISTORY * 3).map(|_| prepend_line(&mut state, "busy")).collect();
    let retained: Vec<_> = state.documents().history().map(|stored| stored.version).collect();
    assert_eq!(retained, [&[1], &quiet[2..], &busy[HISTORY * 2..]].concat());
    let oldest_quiet = state.documents().get(quiet[2]).unwrap();
    assert_eq!(&*oldest_quiet.content, "quiet\nquiet\nquiet\nfirst\n");
}

#[test]
fn the_history_is_bounded_however_many_parts_there_are() {
    let mut state = state_with("first\n");
    for number in 0..1100 {
        prepend_line(&mut state, &format!("p{number}"));
    }
    assert_eq!(state.documents().history().count(), 1024);
}
