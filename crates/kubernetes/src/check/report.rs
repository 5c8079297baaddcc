//! Formats the result of a check.

use std::{collections::BTreeMap, fmt};

use super::selection::Selection;
use crate::{ingress::Reason, resources::QualifiedName, status::Warning};

#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Verdict {
    #[default]
    Works,
    Differs,
    Denied,
}

#[derive(Default)]
struct Findings {
    verdict: Verdict,
    messages: Vec<String>,
}

pub(super) struct Report {
    ingresses: BTreeMap<QualifiedName, Findings>,
    notes: Vec<String>,
}

impl Report {
    /// `is_complete` specifies whether an object that was not found really does not exist.
    pub fn new(selection: Selection, warnings: Vec<Warning>, is_complete: bool) -> Self {
        let mut ingresses: BTreeMap<_, _> =
            selection.checked.into_iter().map(|name| (name, Findings::default())).collect();
        for Warning { object, reason, message } in warnings {
            let is_any = |reasons: [Reason; 2]| reasons.map(Reason::as_str).contains(&reason);
            let (verdict, message) =
                if !is_complete && is_any([Reason::MissingReference, Reason::MissingCertificate]) {
                    (
                        Verdict::Works,
                        format!("an object is not in these manifests; unless the cluster has it, {message}"),
                    )
                } else if is_any([Reason::Denied, Reason::MissingReference]) {
                    (Verdict::Denied, message)
                } else {
                    (Verdict::Differs, message)
                };
            let findings = ingresses.entry(object.name).or_default();
            findings.verdict = findings.verdict.max(verdict);
            findings.messages.push(message);
        }
        let skipped = selection
            .skipped
            .iter()
            .map(|(class, count)| format!("skipped {count} of the class `{class}`; select it with --class"));
        let mut notes: Vec<String> = skipped.collect();
        if selection.classes.len() > 1 {
            let classes = Vec::from_iter(selection.classes).join(", ");
            notes.push(format!("gogate would serve the classes {classes} at the same address, even if one of them is internal today"));
        }
        notes.push("the ConfigMap of ingress-nginx is not read; move its global authentication, source ranges and limits into annotations".into());
        Self { ingresses, notes }
    }

    pub fn has_denials(&self) -> bool {
        self.count(Verdict::Denied) > 0
    }

    fn count(&self, verdict: Verdict) -> usize {
        self.ingresses.values().filter(|findings| findings.verdict == verdict).count()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Messages quote annotations, which must not be able to control the terminal.
        let mut line = |text: &str| writeln!(f, "{}", text.replace(char::is_control, " "));
        for (name, Findings { verdict, messages }) in &self.ingresses {
            let verdict = match verdict {
                Verdict::Works => "works",
                Verdict::Differs => "differs",
                Verdict::Denied => "denied",
            };
            line(&format!("{name}: {verdict}"))?;
            messages.iter().try_for_each(|message| line(&format!("  - {message}")))?;
        }
        let [works, differs, denied] =
            [Verdict::Works, Verdict::Differs, Verdict::Denied].map(|verdict| self.count(verdict));
        line("")?;
        line(&format!("works: {works}, differs: {differs}, denied: {denied}"))?;
        self.notes.iter().try_for_each(|note| line(&format!("note: {note}")))
    }
}
