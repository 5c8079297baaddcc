//! Validates a document's certificates for `gogate check`.
//!
//! Each node reads its own copy of a certificate file, so a file that is missing on this machine is only a
//! warning. `gogate_config::check` has already validated the inline certificates.

use gogate_config::{
    Problem,
    certificates::ValidatedCertificate,
    document::{Certificate, Document, HostPattern},
};

/// Checks the document's certificates and whether they cover its hosts. Returns `(errors, warnings)`.
pub(super) fn validate(document: &Document) -> (Vec<Problem>, Vec<Problem>) {
    let (mut problems, mut warnings) = (Vec::new(), Vec::new());
    let at = |path: String, problem: String, suggestion: Option<String>| Problem {
        path,
        ..Problem::general(problem, suggestion)
    };
    let mut loaded = std::collections::BTreeMap::new();
    for (name, certificate) in &document.certificates {
        let path = format!("certificates.{name}");
        let texts = match certificate {
            Certificate::Acme { .. } => continue,
            _ if document.secrets.of_entry("certificates", name).next().is_some() => continue,
            Certificate::Inline { cert, key } => Ok((cert.clone(), key.0.clone())),
            Certificate::Files { cert, key } => [cert, key]
                .map(|file| {
                    gogate_config::read(file).map_err(|problem| problem.in_file(&file.display().to_string()))
                })
                .into_iter()
                .collect::<Result<Vec<_>, _>>()
                .map(|mut texts| (texts.remove(0), texts.remove(0))),
        };
        match texts.map(|(cert, key)| ValidatedCertificate::new(&cert, &key)) {
            Ok(Ok(certified)) => {
                let is_of_files = matches!(certificate, Certificate::Files { .. });
                let warning = certified.warning().filter(|_| is_of_files);
                warnings.extend(warning.map(|warning| at(path, warning, None)));
                loaded.insert(name, certified);
            }
            Ok(Err((problem, suggestion))) => {
                let files = match certificate {
                    Certificate::Files { cert, key } => format!("{} and {}: ", cert.display(), key.display()),
                    Certificate::Inline { .. } | Certificate::Acme { .. } => String::new(),
                };
                problems.push(at(path, format!("{files}{problem}"), suggestion));
            }
            Err(reason) => {
                let suggestion = "every node needs its own copy".to_owned();
                warnings.push(at(path, format!("not checked: {reason}"), Some(suggestion)));
            }
        }
    }
    for (listener, tls) in document.listeners.iter().filter_map(|(name, one)| Some((name, one.tls.as_ref()?)))
    {
        // A certificate that could not be loaded on this machine is assumed to cover every host.
        let is_for = |name: &String, host: &str| match document.certificates.get(name) {
            Some(Certificate::Acme { acme, .. }) => acme.is_for(host),
            _ => loaded.get(name).is_none_or(|certified| certified.covers(host)),
        };
        for (index, route) in document.routes.iter().enumerate() {
            let HostPattern::Exact(host) = &route.matches.host else { continue };
            let server_names = document.listeners[listener].server_names.iter();
            let of_names =
                server_names.filter_map(|name| name.tls.as_ref()).flat_map(|tls| &tls.certificates);
            if route.is_on(listener)
                && !tls.certificates.iter().chain(tls.hosts()).chain(of_names).any(|name| is_for(name, host))
            {
                let problem = format!(
                    "no certificate of listener `{listener}` covers `{host}`: clients will see a certificate warning"
                );
                warnings.push(at(format!("routes[{index}].match.host"), problem, None));
            }
        }
    }
    (problems, warnings)
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        time::{Duration, SystemTime},
    };

    use gogate_config::check::document;

    use super::*;

    #[test]
    fn mismatched_keys_missing_files_expiry_and_uncovered_hosts_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let write = |name: &str, text: String| fs::write(folder.path().join(name), text).unwrap();
        for name in ["a", "b", "old"] {
            let key = rcgen::KeyPair::generate().unwrap();
            let mut params = rcgen::CertificateParams::new(vec![format!("{name}.example")]).unwrap();
            if name == "old" {
                params.not_after = (SystemTime::now() + Duration::from_secs(100 * 3600)).into();
            }
            write(&format!("{name}.pem"), params.self_signed(&key).unwrap().pem());
            write(&format!("{name}.key"), key.serialize_pem());
        }
        let text = "certificates:
  good: { cert_file: DIR/a.pem, key_file: DIR/a.key }
  mixed: { cert_file: DIR/a.pem, key_file: DIR/b.key }
  away: { cert_file: DIR/c.pem, key_file: DIR/c.key }
  old: { cert_file: DIR/old.pem, key_file: DIR/old.key }
listeners: { web: { address: '127.0.0.1:1', tls: { certificates: [good] } } }
services: { s: {} }
routes:
  - { name: a, match: { host: a.example }, service: s }
  - { name: b, match: { host: b.example }, service: s }
";
        let document = document(&text.replace("DIR", &folder.path().display().to_string())).unwrap();
        let (problems, warnings) = validate(&document);
        let messages = |all: &[Problem]| all.iter().map(Problem::message).collect::<Vec<_>>();
        let problems = messages(&problems);
        assert!(problems.len() == 1 && problems[0].starts_with("certificates.mixed: /"), "{problems:?}");
        assert!(
            problems[0].ends_with("b.key: the private key does not belong to the certificate"),
            "{problems:?}"
        );
        let warnings = messages(&warnings);
        assert!(warnings[0].starts_with("certificates.away: not checked: "), "{warnings:?}");
        assert_eq!(
            warnings[1..],
            [
                "certificates.old: the certificate expires in 4 days: renew it",
                "routes[1].match.host: no certificate of listener `web` covers `b.example`: clients will see a certificate warning"
            ]
        );
    }
}
