//! Replaces the references in a document's tree with the values of stored secrets, and removes escapes.

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use super::slots::Slot;
use crate::{
    document::{Secret, SecretReference, SecretReferences},
    given::child,
    header_text::utf8_header_value,
    problem::{Problem, Report, shown},
    reference_syntax::{SECRET_OPENER, VARIABLE_OPENER, find_unescaped, secret_name, unescape},
    secret_file::SecretFile,
    yaml::{Node, Style, Value},
};

/// Maximum number of references in a document, which bounds the memory for the values that are copied into its tree.
const REFERENCES_MAX: usize = 16_000;

/// Returns the value of a stored secret, or the reason why it is unavailable.
pub type SecretLookup<'a> = &'a dyn Fn(&str) -> Result<Secret, String>;

/// Resolves the references of one document, and remembers the values that its validation has rejected.
pub(crate) struct Resolver<'a> {
    lookup: SecretLookup<'a>,
    /// The reason for each rejected value, by the key path of its reference.
    rejected: HashMap<String, String>,
    /// The secrets that have been looked up. Thousands of references can share one large value, such as a bundle of CAs.
    values: HashMap<String, Arc<Secret>>,
    found: Vec<SecretReference>,
    resolved: usize,
}

/// The position of a node in the document.
struct Position {
    slot: Slot,
    /// The key path as validation reports it.
    path: String,
    /// The keys from the root to the node. A list item contributes its `name`.
    names: Vec<String>,
}

impl<'a> Resolver<'a> {
    pub(crate) fn new(lookup: SecretLookup<'a>) -> Self {
        Self { lookup, rejected: HashMap::new(), values: HashMap::new(), found: Vec::new(), resolved: 0 }
    }

    /// Creates a resolver that only finds references, for validation without access to the secrets.
    pub(crate) fn offline() -> Self {
        Self::new(&|name| Err(format!("the secret `{name}` has not been looked up")))
    }

    /// Returns the tree to validate. A reference without a usable value stays in the tree as a stand-in.
    pub(crate) fn resolve<'n>(&mut self, root: &'n Node, report: &Report) -> Cow<'n, Node> {
        (self.found, self.resolved) = (Vec::new(), 0);
        let mut root = Cow::Borrowed(root);
        if has_reference_syntax(&root) {
            let position = Position { slot: Slot::root(), path: String::new(), names: Vec::new() };
            self.visit(root.to_mut(), &position, report);
        }
        root
    }

    pub(crate) fn take_references(&mut self) -> SecretReferences {
        SecretReferences(std::mem::take(&mut self.found))
    }

    /// Rejects the values that may have caused `problems`, so that the next pass leaves their references
    /// unresolved. Returns `false` if the last pass inserted no value.
    pub(crate) fn reject_values(&mut self, problems: &[Problem]) -> bool {
        let inserted: Vec<_> = self.found.iter().filter(|reference| reference.failure.is_none()).collect();
        let before = self.rejected.len();
        for problem in problems {
            let closeness = |reference: &SecretReference| {
                let steps = reference.path.split('.').zip(problem.path.split('.'));
                steps.take_while(|(one, other)| one == other).count()
            };
            let closest = inserted.iter().map(|reference| closeness(reference)).max();
            for reference in inserted.iter().filter(|reference| Some(closeness(reference)) == closest) {
                self.rejected.entry(reference.path.clone()).or_insert_with(|| rejection(reference, problem));
            }
        }
        self.rejected.len() > before
    }

    fn visit(&mut self, node: &mut Node, position: &Position, report: &Report) {
        match &mut node.value {
            Value::Scalar { .. } => self.visit_scalar(node, position, report),
            Value::List(items) => {
                for (index, item) in
                    items.iter_mut().enumerate().filter(|(_, item)| has_reference_syntax(item))
                {
                    let name = child(item, "name").and_then(Node::scalar_text).unwrap_or_default();
                    let below = position.below(position.slot, format!("{}[{index}]", position.path), name);
                    self.visit(item, &below, report);
                }
            }
            Value::Map(pairs) => {
                for (key, value) in pairs.iter_mut().filter(|(_, value)| has_reference_syntax(value)) {
                    let name = key.scalar_text().unwrap_or_default();
                    let dot = if position.path.is_empty() { "" } else { "." };
                    let path = format!("{}{dot}{}", position.path, shown(name));
                    self.visit(value, &position.below(position.slot.child(name), path, name), report);
                }
            }
        }
    }

    fn visit_scalar(&mut self, node: &mut Node, position: &Position, report: &Report) {
        let text = node.scalar_text().unwrap_or_default();
        let name = secret_name(text).filter(|_| position.slot.accepts_secret());
        let (Some(name), [section, entry, keys @ ..]) = (name, &position.names[..]) else {
            report_misplaced_reference(node, position, report);
            node.value = Value::Scalar { text: unescape(text), style: Style::Quoted };
            return;
        };
        let found = match self.resolved {
            REFERENCES_MAX => {
                Err(format!("the document has more than {REFERENCES_MAX} references to secrets"))
            }
            _ => self.value_of(name),
        };
        self.resolved += usize::from(found.is_ok());
        let failure = match &found {
            Err(reason) => Some(reason.clone()),
            Ok(value) if position.slot.is_header() && utf8_header_value(&value.0).is_err() => {
                Some(format!("the secret `{name}` cannot be used in a header, because it has several lines"))
            }
            Ok(_) => self.rejected.get(&position.path).cloned(),
        };
        let mut reference = SecretReference {
            name: name.to_owned(),
            section: section.clone(),
            entry: entry.clone(),
            keys: keys.to_vec(),
            is_outbound: position.slot.is_outbound(),
            failure,
            path: position.path.clone(),
            value: found.ok(),
            file: None,
        };
        if let (Some(Secret(value)), None) = (reference.value.as_deref(), &reference.failure) {
            reference.file = position.slot.is_file().then(|| SecretFile::open(&reference.name, value));
            let text = reference.file.as_ref().map_or(value, |file| &file.path).clone();
            node.value = Value::Scalar { text, style: Style::Given };
        }
        self.found.push(reference);
    }

    fn value_of(&mut self, name: &str) -> Result<Arc<Secret>, String> {
        if let Some(value) = self.values.get(name) {
            return Ok(Arc::clone(value));
        }
        let value = Arc::new((self.lookup)(name)?);
        self.values.insert(name.to_owned(), Arc::clone(&value));
        Ok(value)
    }
}

impl Position {
    fn below(&self, slot: Slot, path: String, name: &str) -> Self {
        Self { slot, path, names: self.names.iter().cloned().chain([name.to_owned()]).collect() }
    }
}

fn has_reference_syntax(node: &Node) -> bool {
    match &node.value {
        Value::Scalar { text, .. } => text.contains(SECRET_OPENER) || text.contains(VARIABLE_OPENER),
        Value::List(items) => items.iter().any(has_reference_syntax),
        Value::Map(pairs) => pairs.iter().any(|(_, value)| has_reference_syntax(value)),
    }
}

/// Describes why a value was rejected, without quoting the value.
fn rejection(reference: &SecretReference, problem: &Problem) -> String {
    let message = Problem { path: String::new(), ..problem.clone() }.message();
    let value = reference.value.as_ref().map_or("", |value| &value.0);
    // Parsers put the input that they quote into backticks or double quotes.
    let mut quoted = message.split(['`', '"']).skip(1).step_by(2);
    let is_revealing = message.contains(&shown(value)) && value.len() > 8
        || quoted.any(|text| value.contains(text.trim_end_matches('…')));
    let reason = if is_revealing { "its value is not valid for this key" } else { &message };
    format!("the secret `{}` cannot be used here: {reason}", reference.name)
}

/// Reports text that looks like a reference but would be used literally.
fn report_misplaced_reference(node: &Node, Position { slot, path, .. }: &Position, report: &Report) {
    let text = node.scalar_text().unwrap_or_default();
    let (problem, suggestion) = if SecretFile::is_reserved_path(unescape(text).trim_start()) {
        return report.add(node.place, path, "this value is reserved for stored secrets", None);
    } else if let Some(offset) = find_unescaped(text, VARIABLE_OPENER) {
        let name = text[offset + VARIABLE_OPENER.len()..].split(['}', ':']).next().unwrap_or_default();
        (
            format!("the variable `{}` has not been filled in", shown(name)),
            "apply the file with `gogate config apply --var NAME=VALUE`, or write $${var: for literal text",
        )
    } else if find_unescaped(text, SECRET_OPENER).is_none() {
        if !slot.accepts_secret() || slot.is_header() {
            return;
        }
        ("this text only looks like a reference".into(), "write ${secret:NAME} in the document itself")
    } else if slot.accepts_secret() {
        (
            "a reference must be the whole value, as in \"${secret:NAME}\"".into(),
            "store a prefix such as `Bearer` in the secret too",
        )
    } else {
        (
            "a stored secret cannot be used here".into(),
            "secrets, keys, certificates, headers and keys that end in `_file` accept one; write $${secret: for literal text",
        )
    };
    report.add_mistake(node.place, path, problem, Some(suggestion.into()));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::yaml;

    #[test]
    fn the_references_to_one_secret_share_its_value() {
        let text =
            "services: { a: { tls: { ca_file: '${secret:ca}' } }, b: { tls: { ca_file: '${secret:ca}' } } }";
        let root = yaml::parse(text).unwrap().unwrap();
        let mut resolver = Resolver::new(&|_| Ok(Secret("a large bundle".into())));
        resolver.resolve(&root, &Report::default());
        let values = Vec::from_iter(resolver.take_references().0.into_iter().filter_map(|own| own.value));
        assert!(values.len() == 2 && Arc::ptr_eq(&values[0], &values[1]));
    }
}
