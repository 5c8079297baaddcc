//! gogate's configuration formats: their typed values, parser, validation and editing.
//!
//! There are three inputs:
//! - the gateway document, whose sections are in [`document`] and which [`check`] parses and validates;
//! - the node file, which is a [`node_file`] as written and a [`node`] configuration after validation;
//! - the [`tokens`] file.
//!
//! Programs build a gateway document from the types in [`spec`].
//!
//! Each section has one table of its keys, from which the parser, the JSON Schema and the spec type are derived.
//! Errors are reported as a [`Problem`] with a line number. This crate does not read the environment; the caller passes the variables in.

#![forbid(unsafe_code)]

#[doc(hidden)]
pub mod access;
pub mod admin_oidc;
pub mod certificates;
pub mod check;
pub mod docker;
pub mod document;
#[doc(hidden)]
pub mod header_text;
pub mod incremental;
#[doc(hidden)]
pub mod interruption;
pub mod jose;
pub mod named_file;
pub mod named_parts;
pub mod node;
pub mod node_file;
pub mod password;
pub mod pem;
pub mod percent;
pub mod permissions;
pub mod problem;
pub mod references;
pub mod rewrite_regex;
pub mod spec;
#[doc(hidden)]
pub mod traefik_expression;
pub mod url_path;
pub mod variables;
#[doc(hidden)]
pub mod weak_cache;
pub mod yaml;

mod access_layout;
mod address;
mod collect;
mod compare;
mod credential_names;
mod diff;
mod field;
mod forged_identities;
mod generated_name;
mod given;
mod ineffective;
mod key;
mod key_formats;
mod kind;
mod layout;
mod merge;
mod model_policies;
mod patch;
pub mod path_regex;
mod php_source;
mod redact;
mod reference_syntax;
mod release_links;
pub mod saved_text;
mod secret_file;
mod serialize;
mod served_credentials;
mod sha256;
mod short_forms;
mod spec_value;
mod strict_json;
mod table;
mod tls_bypasses;
mod token_removal;
pub mod tokens;
mod value_regex;

use table::Table;

pub use address::{UNIX_SOCKET_PREFIX, masked_network, parse_ip_network, reach};
pub use compare::diff_documents;
#[doc(hidden)]
pub use credential_names::is_credential_header;
pub use diff::diff;
pub use document::backends::with_shared_backends;
#[doc(hidden)]
pub use document::regex_order::RegexOrder;
pub use field::{check_name, format_duration, parse_duration, parse_size};
pub use generated_name::written_name;
pub use key_formats::{check_container_references, check_key_formats};
pub use merge::{merge, to_json};
pub use patch::patch_document;
pub use problem::{Problem, Refusal};
pub use redact::{
    MARK,
    keep::keep_secrets,
    redact,
    stand_ins::{STAND_IN_PREFIX, unrestorable_marks, with_stand_ins},
};
pub use sha256::{sha256, sha256_hex};
pub use strict_json::StrictJson;
pub use token_removal::remove_token;
pub use yaml::{DOCUMENT_BYTES_MAX, TEXT_BYTES_MAX, read, read_argument, text};

/// The type of a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A gateway document, which is replicated across the cluster.
    Document,
    /// A node file, with the settings of one process.
    NodeFile,
    /// A tokens file, with the credentials for the admin API.
    Tokens,
}

/// Detects the type of a configuration file from its top-level keys. Defaults to a gateway document.
#[must_use]
pub fn kind(text: &str) -> Kind {
    match yaml::parse(text) {
        Ok(Some(root)) => kind_of(&root),
        Ok(None) | Err(_) => Kind::Document,
    }
}

fn kind_of(root: &yaml::Node) -> Kind {
    let yaml::Value::Map(pairs) = &root.value else { return Kind::Document };
    let has = |keys: &[key::Key]| {
        let is_one = |node: &yaml::Node| match &node.value {
            yaml::Value::Scalar { text, .. } => keys.iter().any(|key| key.name == text),
            yaml::Value::List(_) | yaml::Value::Map(_) => false,
        };
        pairs.iter().filter(|(key, _)| is_one(key)).count()
    };
    let (document, node_file) = (has(document::Document::keys()), has(node_file::NodeFile::keys()));
    if document + node_file == 0 && has(tokens::TokensFile::keys()) > 0 {
        Kind::Tokens
    } else if node_file > document {
        Kind::NodeFile
    } else {
        Kind::Document
    }
}
