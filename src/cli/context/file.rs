//! The file that stores the named contexts, `$XDG_CONFIG_HOME/gogate/contexts.yaml`.
//!
//! The file can contain tokens, so an error names the line of a problem and never quotes its text.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder, File},
    io::{self, ErrorKind},
    os::unix::fs::DirBuilderExt,
    path::{Path, PathBuf},
};

use gogate_config::{
    Problem, check_name, permissions,
    saved_text::without_mark,
    yaml::{self, Node, Style, Value},
};
use gogate_control::atomic_file;
use serde::Serialize;

use crate::cli::{CliError, Environment, output};

/// The variables that locate the file, each with the path from its value to the configuration directory.
pub(in crate::cli) const DIRECTORY_VARIABLES: [(&str, &str); 2] =
    [("XDG_CONFIG_HOME", ""), ("HOME", ".config")];

/// The addresses of one cluster, with the credentials for it.
#[derive(Default, Serialize)]
pub(in crate::cli) struct Context {
    /// The addresses of the nodes, separated by commas.
    pub(in crate::cli) admin: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) token: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) token_file: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) ca: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) key: Option<PathBuf>,
}

/// The content of the file.
#[derive(Default, Serialize)]
pub(in crate::cli) struct Contexts {
    /// The name that `gogate context use` has selected.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in crate::cli) current: Option<String>,
    #[serde(rename = "contexts")]
    pub(in crate::cli) by_name: BTreeMap<String, Context>,
}

/// The location of the file, which need not exist.
pub(in crate::cli) struct ContextFile {
    directory: PathBuf,
}

impl Context {
    /// Returns the stored token, or else the content of the token file.
    pub(in crate::cli) fn read_token(&self) -> Result<Option<String>, CliError> {
        let Some(file) = &self.token_file else { return Ok(self.token.clone()) };
        let failed = |problem: &str| CliError::Failed(format!("token file {}: {problem}", file.display()));
        let text = gogate_config::read(file).map_err(|problem| failed(&problem.message()))?;
        match without_mark(&text).split_whitespace().collect::<Vec<_>>()[..] {
            [token] => Ok(Some(token.to_owned())),
            _ => Err(failed("the file must contain one token and nothing else")),
        }
    }
}

impl Contexts {
    /// Returns the context `name`, or an error that lists the existing names.
    pub(in crate::cli) fn get(&self, name: &str) -> Result<&Context, CliError> {
        self.by_name.get(name).ok_or_else(|| {
            let names: Vec<&str> = self.by_name.keys().map(String::as_str).collect();
            let hint = if names.is_empty() {
                "add it with `gogate context create`".to_owned()
            } else {
                format!("the contexts are {}; `gogate context use` selects one", names.join(", "))
            };
            CliError::Failed(format!("there is no context `{}`: {hint}", output::printable(name)))
        })
    }
}

impl ContextFile {
    /// Locates the file. As the XDG specification requires, a variable with a relative path is ignored.
    pub(in crate::cli) fn locate(environment: &Environment) -> Result<Self, CliError> {
        let mut directories = DIRECTORY_VARIABLES
            .iter()
            .filter_map(|(variable, below)| Some(Path::new(environment.get(*variable)?).join(below)));
        let directory = directories.find(|directory| directory.is_absolute()).ok_or_else(|| {
            CliError::Failed(
                "cannot locate the contexts: set HOME or XDG_CONFIG_HOME to an absolute path".into(),
            )
        })?;
        Ok(Self { directory: directory.join("gogate") })
    }

    fn path(&self) -> PathBuf {
        self.directory.join("contexts.yaml")
    }

    /// Reads the contexts. There are none if the file does not exist.
    pub(in crate::cli) fn read(&self) -> Result<Contexts, CliError> {
        let path = self.path();
        // The directory is inaccessible if `sudo -u` has kept another user's HOME. That user's contexts do not apply.
        if !self.directory.is_dir()
            || fs::symlink_metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound)
        {
            return Ok(Contexts::default());
        }
        let contexts = gogate_config::read(&path).and_then(|text| self.parse(&text)).map_err(|problem| {
            CliError::Failed(format!(
                "cannot read the contexts: {}\ncorrect or delete the file, or name the nodes with --admin",
                problem.in_file(&path.display().to_string())
            ))
        })?;
        let has_token = contexts.by_name.values().any(|context| context.token.is_some());
        if let Some(warning) = permissions::open_file(&path).filter(|_| has_token) {
            eprintln!("warning: {}: {warning}", path.display());
        }
        Ok(contexts)
    }

    /// Applies `change` to the contexts, and replaces the file atomically unless `change` fails.
    pub(in crate::cli) fn update<T>(
        &self,
        change: impl FnOnce(&mut Contexts) -> Result<T, CliError>,
    ) -> Result<T, CliError> {
        let path = self.path();
        let failed = |error: io::Error| CliError::Failed(format!("cannot write {}: {error}", path.display()));
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory).map_err(failed)?;
        // The lock prevents concurrent commands from losing each other's changes.
        let lock = File::open(&self.directory).map_err(failed)?;
        lock.lock().map_err(failed)?;
        let mut contexts = self.read()?;
        let result = change(&mut contexts)?;
        let value = serde_json::to_value(&contexts).map_err(|error| failed(error.into()))?;
        // Replace the target of a symbolic link, because tools that manage dotfiles rely on the link.
        let target = path.canonicalize().unwrap_or_else(|_| path.clone());
        atomic_file::replace(&target, output::yaml(&value).as_bytes()).map_err(failed)?;
        Ok(result)
    }

    fn parse(&self, text: &str) -> Result<Contexts, Problem> {
        let root = yaml::parse(text).map_err(|problem| Problem {
            line: problem.line,
            ..Problem::general("this is not valid YAML", None)
        })?;
        let mut contexts = Contexts::default();
        let Some(root) = root else { return Ok(contexts) };
        for (key, value) in entries(&root)? {
            match key.scalar_text() {
                Some("current") if is_null(value) => {}
                Some("current") => contexts.current = Some(parse_name(value)?),
                Some("contexts") => {
                    for (name, context) in entries(value)? {
                        contexts.by_name.insert(parse_name(name)?, self.parse_context(name, context)?);
                    }
                }
                _ => return Err(problem_at(key, "unknown key; the keys are `current` and `contexts`")),
            }
        }
        Ok(contexts)
    }

    /// Parses one context. Relative paths refer to the directory of the file.
    fn parse_context(&self, name: &Node, node: &Node) -> Result<Context, Problem> {
        let mut context = Context::default();
        for (key, value) in entries(node)?.iter().filter(|(_, value)| !is_null(value)) {
            let text = value.scalar_text().ok_or_else(|| problem_at(value, "expected a string"))?;
            let path = || Some(self.directory.join(text));
            match key.scalar_text() {
                Some("admin") => text.clone_into(&mut context.admin),
                Some("token") => context.token = Some(text.to_owned()),
                Some("token_file") => context.token_file = path(),
                Some("ca") => context.ca = path(),
                Some("cert") => context.cert = path(),
                Some("key") => context.key = path(),
                _ => {
                    let problem =
                        "unknown key; the keys are `admin`, `token`, `token_file`, `ca`, `cert` and `key`";
                    return Err(problem_at(key, problem));
                }
            }
        }
        if context.admin.is_empty() {
            return Err(problem_at(name, "this context needs `admin`, with the addresses of the nodes"));
        }
        if context.token.is_some() && context.token_file.is_some() {
            return Err(problem_at(name, "this context has both `token` and `token_file`; remove one"));
        }
        Ok(context)
    }
}

fn problem_at(node: &Node, problem: &str) -> Problem {
    Problem::at(node.place, "", problem, None)
}

fn is_null(node: &Node) -> bool {
    matches!(&node.value, Value::Scalar { text, style: Style::Plain } if ["", "~", "null"].contains(&text.as_str()))
}

/// Returns the entries of a mapping. A repeated key is an error, because one of its values would be lost.
fn entries(node: &Node) -> Result<&[(Node, Node)], Problem> {
    let Value::Map(pairs) = &node.value else {
        return if is_null(node) { Ok(&[]) } else { Err(problem_at(node, "expected a mapping")) };
    };
    for (index, (key, _)) in pairs.iter().enumerate() {
        if pairs.iter().take(index).any(|(earlier, _)| earlier.scalar_text() == key.scalar_text()) {
            return Err(problem_at(key, "this key occurs twice"));
        }
    }
    Ok(pairs)
}

fn parse_name(node: &Node) -> Result<String, Problem> {
    let name = node.scalar_text().unwrap_or_default();
    check_name(name).map_err(|rule| problem_at(node, &format!("invalid name of a context: {rule}")))?;
    Ok(name.to_owned())
}
