//! Expands the environment variables in Compose files and Caddyfiles with values from `.env`.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
};

use super::{Reader, values::substitute_variables};

pub(super) const UNSET_VARIABLE_HINT: &str = "it has no value in .env: replace it below";
pub(super) const UNSET_DIRECTIVE_HINT: &str =
    "it may restrict access: set it in .env, even if it is empty, and import again";

#[derive(Default)]
pub(super) struct Variables {
    known: BTreeMap<String, String>,
    /// The names of variables that were referenced but have no value.
    pub(super) missing: RefCell<BTreeSet<String>>,
}

impl Variables {
    /// Loads the `.env` next to `file` by Compose's rules: an inline comment starts after a space, and
    /// single-quoted values are literal.
    pub(super) fn load_env_file(file: &str, files: &Reader<'_>) -> Self {
        let text = files(file, ".env").unwrap_or_default().pop().map(|file| file.text).unwrap_or_default();
        let mut variables = Self::default();
        let lines = text.trim_start_matches('\u{feff}').lines().filter(|line| !line.trim().starts_with('#'));
        for (name, value) in lines.filter_map(|line| line.split_once('=')) {
            let value = value.trim();
            let quoted = |quote: char| Some(value.strip_prefix(quote)?.split_once(quote)?.0);
            let plain = value.split(" #").next().unwrap_or_default().trim();
            let value = match quoted('\'') {
                Some(value) => value.to_owned(),
                None => variables.expand(quoted('"').unwrap_or(plain)),
            };
            variables.known.insert(name.trim().trim_start_matches("export ").trim().to_owned(), value);
        }
        variables.missing.take();
        variables
    }

    /// Expands `$NAME`, `${NAME}`, `${NAME:-default}`, `${NAME:+other}` and `$$`. An unset variable is
    /// replaced with its name.
    pub(super) fn expand(&self, text: &str) -> String {
        let value = |inner: &str| {
            let (name, operator) = inner.split_at(inner.find([':', '-', '?', '+']).unwrap_or(inner.len()));
            let known = self.known.get(name).filter(|value| !operator.starts_with(':') || !value.is_empty());
            let operator = operator.trim_start_matches(':');
            match (known, operator.get(..1).unwrap_or_default()) {
                (Some(_), "+") | (None, "-") => self.expand(&operator[1..]),
                (None, "+") => String::new(),
                (Some(value), _) => value.clone(),
                (None, _) => {
                    self.missing.borrow_mut().insert(name.to_owned());
                    name.to_owned()
                }
            }
        };
        let parts = text.split("$$").map(|part| substitute_variables(part, &mut |inner| Some(value(inner))));
        parts.map(|part| part.unwrap_or_default()).collect::<Vec<_>>().join("$")
    }

    /// Expands Caddy's `{$NAME:default}`. An unset variable stays in the text, so that the directive using it
    /// fails closed.
    pub(super) fn expand_caddy(&self, text: &str) -> String {
        let mut parts = text.split("{$");
        let mut filled = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            let value = part.split_once('}').and_then(|(inner, after)| {
                let (name, default) = inner.split_once(':').unzip();
                let known = self.known.get(name.unwrap_or(inner)).map(String::as_str);
                Some(format!("{}{after}", known.or(default)?))
            });
            filled += &value.unwrap_or_else(|| format!("{{${part}"));
        }
        filled
    }
}
