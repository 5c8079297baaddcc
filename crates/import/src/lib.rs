//! Configuration of other programs → gateway document: text in, text out.
//!
//! By one rule, *nothing is opened*: what could keep a request out, or choose its service or response, and is not
//! understood, closes its route, with the line of the original as a comment. What only tunes is left out. The rest is
//! listed as to be done by hand. A folder for each program makes `cases`, which `routes` writes; `document` is the text.
//! Nothing here reads files: who calls passes a [`Reader`]. Neighbour: `config::check` judges the result.

#![forbid(unsafe_code)]

mod caddy;
mod cases;
mod changes;
mod document;
mod nginx;
mod paths;
mod routes;
mod services;
mod syntax;
mod traefik;
mod values;
mod variables;

/// A file of the original.
#[derive(Debug, Clone)]
pub struct Source {
    /// As it was named.
    pub name: String,
    /// All of it.
    pub text: String,
}

/// Reads the files that a pattern names, as `include` has it, in the file with the first name.
pub type Reader<'a> = dyn Fn(&str, &str) -> Result<Vec<Source>, String> + 'a;

/// Whose configuration it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    /// nginx.conf, or files that it includes
    Nginx,
    /// A Caddyfile
    Caddy,
    /// Traefik's static or dynamic configuration, in YAML
    Traefik,
    /// Compose files with labels for Traefik
    Compose,
}

/// Why a route to files is closed.
const FILES: &str = "gogate serves no files: write the `service` of a file server";

/// The gateway document for files of another program.
///
/// # Errors
/// `FILE:LINE: ` and why one cannot be read, or what has to be done by hand if there is nothing else.
pub fn translate(format: Format, sources: &[Source], files: &Reader<'_>) -> Result<String, String> {
    let document = match format {
        Format::Nginx => nginx::import(sources, files),
        Format::Caddy => caddy::import(sources, files),
        Format::Traefik => traefik::import(sources, files),
        Format::Compose => traefik::compose::import(sources, files),
    }?;
    let names = sources.iter().map(|source| source.name.as_str()).collect::<Vec<_>>().join(", ");
    if document.listeners.is_empty() {
        let line = |note: &document::Note| format!("\n{}: {}", note.place, note.text);
        let lines: String = document.by_hand.iter().map(line).collect();
        return Err(format!("{names}: nothing in it says what to serve{lines}"));
    }
    Ok(document.text(&names))
}
