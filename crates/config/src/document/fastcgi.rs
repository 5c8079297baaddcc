//! The `fastcgi` settings of a service with `protocol: fastcgi`.

use super::super::{
    field::Field,
    kind::{BOOLEAN, fn_parser, path_schema, scalar_map_schema},
    problem::shown,
    table::{open, secret_fields, section},
};

/// Maximum size of the name and the value of a variable, so that both fit into one FastCGI record.
const PARAM_BYTES_MAX: usize = 32 << 10;
const PARAMS_MAX: usize = 256;

section! {
    /// The scripts and variables of a FastCGI service.
    pub struct FastCgi: Default => FastCgiSpec {
        /// The script that runs for every request, as the endpoints see its path.
        script: Option<String> = open(fn_parser(parse_script, path_schema)),
        /// The path at which the endpoints see the `root` of a route with `files.php`.
        remote_root: Option<String> = open(fn_parser(parse_absolute_path, path_schema)),
        /// Resolves symbolic links in `script` and `remote_root` on the node, so that a new release runs when a link is switched.
        resolve_links: Option<bool> = open(BOOLEAN),
        /// Variables to send with every request. They override the variables of the same name.
        params: Vec<(String, String)> = secret_fields(fn_parser(parse_params, scalar_map_schema)).or_empty(),
    }
}

fn parse_absolute_path(field: &Field<'_>) -> Option<String> {
    let text = field.text_as("a path such as /var/www/html")?;
    if !text.starts_with('/') || text.contains(char::is_control) {
        field.problem(format!("`{}` is not an absolute path", shown(text)), Some("begin it with /".into()));
        return None;
    }
    Some(text.to_owned())
}

fn parse_script(field: &Field<'_>) -> Option<String> {
    let path = parse_absolute_path(field)?;
    if path.ends_with('/') {
        let suggestion = format!("name the script, such as {}index.php", shown(&path));
        field.problem(format!("`{}` is a directory", shown(&path)), Some(suggestion));
        return None;
    }
    Some(path)
}

fn parse_params(field: &Field<'_>) -> Option<Vec<(String, String)>> {
    let entries = field.string_keyed_entries("a mapping from variables to values")?;
    if entries.len() > PARAMS_MAX {
        field.problem(format!("{} variables are more than {PARAMS_MAX}", entries.len()), None);
    }
    let read = |(name, field): (&str, Field<'_>)| {
        let value = field.scalar_as("the value of a variable")?;
        if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'=') {
            let suggestion = "write a name such as APP_ENV";
            field
                .problem(format!("`{}` is not the name of a variable", shown(name)), Some(suggestion.into()));
        } else if name == "CONTENT_LENGTH" {
            field.problem("gogate sets `CONTENT_LENGTH` from the body", Some("remove it".into()));
        } else if name.len() + value.len() > PARAM_BYTES_MAX || value.contains('\0') {
            field.problem("the value is longer than 32 KiB, or has a NUL character", None);
        }
        Some((name.to_owned(), value.to_owned()))
    };
    Some(entries.into_iter().filter_map(read).collect())
}
