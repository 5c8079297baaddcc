//! `gogate config diff`: compares stored versions and files.

use clap::Args;
use gogate_api::{self as api, internal as operations};
use gogate_config::{
    access::find_openings,
    check,
    named_parts::{DEFAULT_PART, Entries, has_named_parts, keep_parts},
};
use gogate_control::change::to_api_opening;
use serde_json::json;

use super::{impact, requests::newest_versions};
use crate::cli::{
    CliError, Format,
    client::{self, Client},
    connection::Access,
    document_file::{self, DocumentReader, VariableOptions, parse_part_name},
    fetch::{self, Request},
    output::report,
};

#[derive(Args)]
pub(in crate::cli) struct Diff {
    /// Old version number or file [default: the version before B]
    a: Option<String>,
    /// New version number or file [default: the current version]
    b: Option<String>,
    /// Compare only this part [default: for a file, the part that `apply` would replace]
    #[arg(long, value_name = "NAME", value_parser = parse_part_name)]
    part: Option<String>,
    /// Read the node's local, possibly stale state without contacting the leader
    #[arg(long)]
    stale: bool,
    /// Exit with 0 if the documents mean the same, with 1 if they differ, and with 2 if the comparison fails
    #[arg(long)]
    pub(in crate::cli) exit_code: bool,
    #[command(flatten)]
    variables: VariableOptions,
}

/// One of the two compared documents.
struct Side {
    label: String,
    text: String,
    is_version: bool,
}

fn is_version(argument: Option<&str>) -> bool {
    argument.is_none_or(|text| text.parse::<u64>().is_ok())
}

impl Diff {
    pub(super) fn access(&self) -> Access {
        if is_version(self.a.as_deref()) || is_version(self.b.as_deref()) {
            Access::Read
        } else {
            Access::Local
        }
    }

    pub(super) async fn run(self, client: &Client, output: Format) -> Result<(), CliError> {
        let (difference, api::Applied { impact, opens, .. }) = self.compare(client).await?;
        let impact = impact.filter(|impact| !impact.changed.is_empty());
        let differs = !difference.is_empty();
        let value = json!({ "changed": differs, "diff": difference, "impact": impact, "opens": opens });
        report(
            output,
            &value,
            &(impact::describe_openings(&opens) + &difference + &impact::describe(impact)),
        )?;
        if self.exit_code && differs { Err(CliError::Differs) } else { Ok(()) }
    }

    /// Returns the unified diff with the openings, and for a file its impact on requests. The node compares two complete stored
    /// versions, and this command compares everything else.
    async fn compare(&self, client: &Client) -> Result<(String, api::Applied), CliError> {
        let (a, b, stale) = (self.a.as_deref(), self.b.as_deref(), self.stale);
        if self.part.is_some() && a.is_none() {
            return Err(CliError::Usage(
                "specify what to compare: a file, or versions of `gogate config log --part NAME`".into(),
            ));
        }
        if self.part.is_none() && is_version(a) && is_version(b) {
            let call = Request::new(operations::config::DIFF, [])
                .query("stale", stale)
                .optional("from", a)
                .optional("to", b);
            let reply = client.call(&call).await?;
            return Ok((
                String::from_utf8_lossy(&reply.body).into_owned(),
                self.compare_stored_access(client).await.unwrap_or_default(),
            ));
        }
        // A single file argument is the new side of the diff, and the current version is the old side.
        let (old, new) = if b.is_none() && !is_version(a) { (None, a) } else { (a, b) };
        let mut reader = self.variables.load()?;
        let mut sides =
            [self.load(client, old, &mut reader).await?, self.load(client, new, &mut reader).await?];
        reader.warn_about_unused_variables();
        let impact = match old {
            None if !stale => impact::of_file(client, self.part.as_deref(), &sides[1].text).await,
            _ => None,
        };
        let impact = impact.or_else(|| compare_access([&sides[0].text, &sides[1].text])).unwrap_or_default();
        self.narrow_to_part(&mut sides)?;
        if sides.iter().any(|side| side.is_version && has_redacted_secrets(&side.text)) {
            eprintln!("note: inline secrets were not compared, because that requires the role admin");
        }
        let [old, new] = &sides;
        let difference = gogate_config::diff_documents((&old.label, &old.text), (&new.label, &new.text));
        Ok((difference.map_err(|problem| CliError::Failed(problem.to_string()))?, impact))
    }

    /// Returns the protections that are lost between two stored versions.
    async fn compare_stored_access(&self, client: &Client) -> Option<api::Applied> {
        let from = match &self.a {
            Some(version) => version.clone(),
            None => newest_versions(client, None, true).await.ok()?.get(1)?.version.to_string(),
        };
        let load = async |version: Option<&String>| {
            let call =
                Request::new(operations::config::GET, []).query("stale", true).optional("version", version);
            fetch::text(client, &call).await.ok()
        };
        compare_access([&load(Some(&from)).await?, &load(self.b.as_ref()).await?])
    }

    async fn load(
        &self,
        client: &Client,
        argument: Option<&str>,
        reader: &mut DocumentReader,
    ) -> Result<Side, CliError> {
        if let Some(file) = argument.filter(|_| !is_version(argument)) {
            let failed = |problems: &[_]| document_file::failure(file.as_ref(), problems);
            let text = reader.read(file.as_ref()).map_err(|problems| failed(&problems))?;
            gogate_config::yaml::parse(&text).map_err(|problem| failed(&[problem]))?;
            return Ok(Side { label: file.to_owned(), text, is_version: false });
        }
        let call = Request::new(operations::config::GET, [])
            .query("stale", self.stale)
            .optional("version", argument);
        let mut text = match fetch::text(client, &call).await {
            Err(client::Error::Refused { status: 404, .. }) if argument.is_none() => {
                return Ok(Side { label: "/dev/null".into(), text: String::new(), is_version: true });
            }
            text => text?,
        };
        // Reading secrets and being denied them are both audited, so request them only if that helps and succeeds.
        if has_redacted_secrets(&text)
            && fetch::get(client, &Request::new(operations::node::CALLER, []))
                .await
                .is_ok_and(|caller| caller.role == "admin")
        {
            text = fetch::text(client, &call.flag("secrets", true)).await?;
        }
        let label =
            argument.map_or_else(|| "current version".to_owned(), |version| format!("version {version}"));
        Ok(Side { label, text, is_version: true })
    }

    /// Reduces both sides to the entries that `config apply` would replace.
    fn narrow_to_part(&self, sides: &mut [Side; 2]) -> Result<(), CliError> {
        let has_parts = |is_version| {
            sides.iter().any(|side| side.is_version == is_version && has_named_parts(&side.text))
        };
        if self.part.is_none() && (has_parts(false) || !has_parts(true)) {
            if sides[0].is_version && !sides[1].is_version {
                sides[1].text = keep_parts(&sides[1].text, &sides[0].text).into_owned();
            }
            return Ok(());
        }
        for side in sides {
            let part = self.part.as_deref().filter(|_| side.is_version || has_named_parts(&side.text));
            let entries = Entries::parse(&side.text)
                .map_err(|problem| CliError::Failed(problem.in_file(&side.label)))?;
            side.text = entries.text_of(part.unwrap_or(DEFAULT_PART));
        }
        Ok(())
    }
}

fn has_redacted_secrets(text: &str) -> bool {
    !gogate_config::unrestorable_marks(text, "").is_empty()
}

/// Returns the protections that the second text lacks. Only a node knows which credentials have been withdrawn.
fn compare_access(texts: [&str; 2]) -> Option<api::Applied> {
    let [before, after] = texts.map(|text| match has_redacted_secrets(text) {
        true => check::stored_document(&gogate_config::with_stand_ins(text)),
        false => check::stored_document(text),
    });
    let openings = find_openings(&before.ok()?.0, &after.ok()?.0);
    let opens = openings.iter().filter(|own| own.credential().is_none()).map(to_api_opening).collect();
    Some(api::Applied { opens, ..api::Applied::default() })
}
