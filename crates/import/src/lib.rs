//! Translates the configuration of nginx, Caddy and Traefik into a gateway document.
//!
//! [`import`] returns a typed document with notes, and [`translate`] renders that result as YAML for the command line. [`routers`]
//! translates Traefik routers that do not come from a file. This crate reads no files itself; the caller passes a [`Reader`].
//!
//! ```
//! use gogate_import::{Format, Source, import};
//!
//! let source = Source { name: "Caddyfile".into(), text: ":80\nreverse_proxy shop:9000".into() };
//! let translation = import(Format::Caddy, &[source], &|_, _| Ok(Vec::new())).unwrap();
//! assert_eq!(translation.document.routes[0].service.as_deref(), Some("shop-9000"));
//! ```
//!
//! The translation fails closed. If an unsupported setting could deny a request, or select its service or response, the affected routes
//! respond with 503 and carry a [`Note`]. Settings that only tune performance are dropped. Other unsupported settings only get a note.
//!
//! A translator marks each setting that it translates or deliberately drops. Every setting without a mark gets a note at the end, so a
//! setting that a translator overlooks is still reported.
//!
//! Each source format has a directory that turns its configuration into ordered lists of `cases`. `routes` converts those lists to routes.

#![forbid(unsafe_code)]

mod acme;
mod caddy;
mod cases;
mod changes;
mod files;
mod nginx;
mod output;
mod path_search;
mod paths;
mod php;
mod policies;
mod routes;
mod scripts;
mod services;
mod streams;
mod syntax;
mod traefik;
mod untranslated;
mod values;
mod variables;

#[doc(hidden)]
pub use nginx::snippet;
pub use output::{Note, RouteOrigin, Translation};
pub use traefik::routers;

/// A configuration file to translate.
#[derive(Debug, Clone)]
pub struct Source {
    /// The file name, used in messages and for resolving includes.
    pub name: String,
    /// The content of the file.
    pub text: String,
}

/// A callback that reads included files. It receives the name of the including file and a glob pattern.
pub type Reader<'a> = dyn Fn(&str, &str) -> Result<Vec<Source>, String> + 'a;

/// The format of the configuration to translate.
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

/// Translates configuration files into a typed gateway document.
///
/// # Errors
/// Returns a message that starts with `FILE:LINE: ` if a file cannot be parsed.
pub fn import(format: Format, sources: &[Source], files: &Reader<'_>) -> Result<Translation, String> {
    match format {
        Format::Nginx => nginx::import(sources, files),
        Format::Caddy => caddy::import(sources, files),
        Format::Traefik => traefik::import(sources, files),
        Format::Compose => traefik::compose::import(sources, files),
    }
}

/// Translates configuration files into the commented YAML that `gogate import` prints.
///
/// # Errors
/// Fails like [`import`]. Also fails, listing the notes, if the files define no listener.
pub fn translate(format: Format, sources: &[Source], files: &Reader<'_>) -> Result<String, String> {
    let translation = import(format, sources, files)?;
    let names = sources.iter().map(|source| source.name.as_str()).collect::<Vec<_>>().join(", ");
    if translation.document.listeners.is_empty() {
        let line = |note: &Note| format!("\n{}: {}", note.position, note.message());
        let lines: String = translation.notes.iter().map(line).collect();
        return Err(format!("{names}: nothing in it says what to serve{lines}"));
    }
    Ok(translation.to_yaml(&names))
}
