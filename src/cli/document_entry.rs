//! `create` and `delete` for the resources that are entries of the gateway document, such as routes.
//!
//! Both commands send a patch of one part, as `gogate config patch` does.

use std::path::PathBuf;

use clap::Args;
use gogate_api as api;
use gogate_config::{Problem, named_parts::DEFAULT_PART};
use serde_json::{Value, json};

use super::{
    CliError, Format,
    change_options::MessageOption,
    client::Client,
    config::{patch_call, print_apply_result, submit_change},
    document_file::{failure, parse_part_name},
    fetch::parse,
    output::printable,
};

/// A section of the gateway document that has commands of its own.
#[derive(Clone, Copy)]
pub(super) enum Section {
    Routes,
    Budgets,
    Certificates,
}

impl Section {
    fn key(self) -> &'static str {
        match self {
            Self::Routes => "routes",
            Self::Budgets => "budgets",
            Self::Certificates => "certificates",
        }
    }
}

#[derive(Args)]
pub(super) struct Entry {
    /// Name of the entry in the gateway document
    name: String,
    /// The part of the document that has the entry
    #[arg(long, value_name = "NAME", value_parser = parse_part_name, default_value = DEFAULT_PART)]
    part: String,
    #[command(flatten)]
    message: MessageOption,
}

#[derive(Args)]
pub(super) struct NewEntry {
    #[command(flatten)]
    entry: Entry,
    /// YAML or JSON with the keys of this one entry; `-` reads the standard input
    file: PathBuf,
}

impl Entry {
    pub(super) async fn delete(
        self,
        client: &Client,
        output: Format,
        section: Section,
    ) -> Result<(), CliError> {
        let result = self.submit(client, &json!({ "remove": { section.key(): [self.name] } })).await?;
        // A patch ignores an unknown name, but the user must not believe that the entry is gone.
        if !parse::<api::Applied>(&result)?.changed {
            return Err(CliError::Failed(format!(
                "the part `{}` has no `{}` in its {}: check the name and --part with `gogate config get`",
                self.part,
                printable(&self.name),
                section.key()
            )));
        }
        print_apply_result(output, &result)
    }

    async fn submit(&self, client: &Client, patch: &Value) -> Result<Value, CliError> {
        let call = self.message.add_to(patch_call(&self.part, patch.to_string(), false));
        Ok(submit_change(client, &call, None).await?)
    }
}

impl NewEntry {
    pub(super) async fn create(
        self,
        client: &Client,
        output: Format,
        section: Section,
    ) -> Result<(), CliError> {
        let entries = self.read_entries(section).map_err(|problem| failure(&self.file, &[problem]))?;
        print_apply_result(
            output,
            &self.entry.submit(client, &json!({ "set": { section.key(): entries } })).await?,
        )
    }

    /// Returns the content of `section` with only this entry.
    fn read_entries(&self, section: Section) -> Result<Value, Problem> {
        let name = self.entry.name.as_str();
        let text = gogate_config::to_json(&gogate_config::read_argument(&self.file)?)?;
        let Ok(Value::Object(mut keys)) = serde_json::from_str(&text) else {
            return Err(Problem::general("expected a mapping with the keys of one entry", None));
        };
        let Section::Routes = section else { return Ok(json!({ name: keys })) };
        if keys.insert("name".into(), name.into()).is_some_and(|own| own != name) {
            let suggestion = "remove `name` from the file".to_owned();
            return Err(Problem::general("`name` differs from the name in the command", Some(suggestion)));
        }
        Ok(json!([keys]))
    }
}
