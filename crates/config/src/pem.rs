//! A PEM parser for certificates and keys that tolerates missing, doubled and Windows line endings.
//!
//! Every `-----BEGIN` block is parsed or rejected, so that no certificate is silently dropped from a bundle.
//! Error messages never quote the content, which may be a key.

use base64::{
    Engine,
    alphabet::STANDARD,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{problem::Refusal, saved_text::without_mark};

const BEGIN_MARKER: &str = "-----BEGIN ";
const DASHES: &str = "-----";
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// One PEM block, from `-----BEGIN` to `-----END`.
struct PemBlock<'a> {
    label: &'a str,
    /// The one-based line number of the `-----BEGIN` marker.
    line: usize,
    content: &'a str,
}

/// Parses all certificates in order, and skips other content.
///
/// # Errors
/// Fails if there is no certificate or a block is malformed.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, Refusal> {
    let mut found = Vec::new();
    for section in split_pem_blocks(text)? {
        match section.label {
            "CERTIFICATE" | "X509 CERTIFICATE" => found.push(CertificateDer::from(section.decode()?)),
            "TRUSTED CERTIFICATE" => {
                let remedy = "write it as a plain certificate: openssl x509 -in OLD -out NEW";
                let problem = format!("the certificate on line {} is of OpenSSL's own form", section.line);
                return Err((problem, Some(remedy.into())));
            }
            _ => {}
        }
    }
    if found.is_empty() { Err(not_found_error("certificate", text)) } else { Ok(found) }
}

/// Parses the first private key.
///
/// # Errors
/// Fails if the key is missing, malformed or encrypted.
pub fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, Refusal> {
    for section in split_pem_blocks(text)? {
        let make: fn(Vec<u8>) -> PrivateKeyDer<'static> = match section.label {
            "PRIVATE KEY" => |key| PrivateKeyDer::Pkcs8(key.into()),
            "RSA PRIVATE KEY" => |key| PrivateKeyDer::Pkcs1(key.into()),
            "EC PRIVATE KEY" => |key| PrivateKeyDer::Sec1(key.into()),
            "ENCRYPTED PRIVATE KEY" => return Err(passphrase_error()),
            _ => continue,
        };
        if section.content.contains("ENCRYPTED") {
            return Err(passphrase_error());
        }
        return Ok(make(section.decode()?));
    }
    Err(not_found_error("private key", text))
}

fn passphrase_error() -> Refusal {
    (
        "the private key has a passphrase".into(),
        Some("write it without one: openssl pkey -in KEY -out NEW".into()),
    )
}

fn not_found_error(what: &str, text: &str) -> Refusal {
    let suggestion = if text.trim().is_empty() {
        "the file is empty".to_owned()
    } else {
        format!("it begins with {BEGIN_MARKER}{}{DASHES}", what.to_uppercase())
    };
    (format!("there is no {what} in PEM"), Some(suggestion))
}

fn split_pem_blocks(text: &str) -> Result<Vec<PemBlock<'_>>, Refusal> {
    let text = without_mark(text);
    let mut sections = Vec::new();
    let mut rest = text;
    loop {
        let line_at = |at: usize| text[..text.len() - rest.len() + at].matches('\n').count() + 1;
        let begin = rest.find(BEGIN_MARKER);
        // Detect markers whose hyphens an editor has replaced with typographic dashes.
        if let Some(end) = rest[..begin.unwrap_or(rest.len())].find("END CERTIFICATE") {
            let problem = format!("the certificate that ends on line {} has no beginning", line_at(end));
            return Err((problem, Some(format!("its first line is {BEGIN_MARKER}CERTIFICATE{DASHES}"))));
        }
        // Detect markers with a non-breaking space, as copied from web pages and emails.
        if let Some(other) = rest[..begin.unwrap_or(rest.len())].find(BEGIN_MARKER.trim_end()) {
            let problem = format!("no plain space follows the `-----BEGIN` on line {}", line_at(other));
            return Err((problem, Some("copy it again, as plain text".to_owned())));
        }
        let Some(begin) = begin else { return Ok(sections) };
        let line = line_at(begin);
        let refuse = |problem: &str| {
            (format!("{problem}, on line {line}"), Some("check that the file is whole".to_owned()))
        };
        let after = &rest[begin + BEGIN_MARKER.len()..];
        let (label, after) = after.split_once(DASHES).ok_or_else(|| refuse("a `-----BEGIN` has no end"))?;
        if label.len() > 64 || label.contains('\n') {
            return Err(refuse("a `-----BEGIN` has no end"));
        }
        let end = format!("-----END {label}{DASHES}");
        let Some((content, after)) =
            after.split_once(&end).filter(|(content, _)| !content.contains(BEGIN_MARKER))
        else {
            return Err(refuse("what begins here has no `-----END`"));
        };
        sections.push(PemBlock { label, line, content });
        rest = after;
    }
}

impl PemBlock<'_> {
    fn decode(&self) -> Result<Vec<u8>, Refusal> {
        // Remove escaped line endings from JSON or environment variables. This is safe because base64 has no
        // backslash.
        let content = self.content.replace("\\n", "").replace("\\r", "").replace(char::is_whitespace, "");
        BASE64.decode(content).map_err(|_| {
            let problem = format!("the {} on line {} is damaged", self.label.to_lowercase(), self.line);
            (problem, Some("copy it again".to_owned()))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nAAEC\nAwQF\n-----END CERTIFICATE-----\n";
    const SECOND_CERTIFICATE: &str = "-----BEGIN CERTIFICATE-----\nBgcI\n-----END CERTIFICATE-----\n";

    fn decoded_certificates(text: &str) -> Vec<Vec<u8>> {
        certificates(text).unwrap().iter().map(|found| found.to_vec()).collect()
    }

    #[test]
    fn bundles_parse_completely_with_any_line_endings() {
        let both = [vec![0, 1, 2, 3, 4, 5], vec![6, 7, 8]];
        let plain = [FIRST_CERTIFICATE, SECOND_CERTIFICATE].concat();
        for text in [
            plain.clone(),
            format!("\u{feff}{plain}"),
            plain.replace('\n', "\r\n"),
            plain.replace('\n', ""),
            plain.replace('\n', " "),
            plain.replace('\n', "\\r\\n"),
            plain.replace('\n', "\u{a0}\n"),
            format!("{}{SECOND_CERTIFICATE}", FIRST_CERTIFICATE.trim_end()),
            format!("# the shop\nsubject=CN = a\n{FIRST_CERTIFICATE}\n\n  {SECOND_CERTIFICATE}"),
            format!("{FIRST_CERTIFICATE}\u{feff}{SECOND_CERTIFICATE}"),
        ] {
            assert_eq!(decoded_certificates(&text), both, "{text:?}");
        }
    }

    #[test]
    fn malformed_pem_is_rejected_without_being_quoted() {
        for (text, expected) in [
            ("", "there is no certificate in PEM"),
            ("-----BEGIN CERTIFICATE-----\nAAEC", "what begins here has no `-----END`, on line 1"),
            (
                &format!("-----BEGIN CERTIFICATE-----\nAAEC\n{SECOND_CERTIFICATE}"),
                "what begins here has no `-----END`, on line 1",
            ),
            (
                &format!("{FIRST_CERTIFICATE}{}", &SECOND_CERTIFICATE[1..]),
                "the certificate that ends on line 7 has no beginning",
            ),
            (
                &(FIRST_CERTIFICATE.replace("-----", "—–") + SECOND_CERTIFICATE),
                "the certificate that ends on line 4 has no beginning",
            ),
            (
                &(SECOND_CERTIFICATE.replace(' ', "\u{a0}") + FIRST_CERTIFICATE),
                "no plain space follows the `-----BEGIN` on line 1",
            ),
            (&FIRST_CERTIFICATE.replace("AwQF", "A!QF"), "the certificate on line 1 is damaged"),
            (
                &format!(
                    "{FIRST_CERTIFICATE}{}",
                    SECOND_CERTIFICATE.replace("-----END CERTIFICATE-----", "-----END CERT")
                ),
                "what begins here has no `-----END`, on line 5",
            ),
        ] {
            assert_eq!(certificates(text).unwrap_err().0, expected);
        }
        let key = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0=c2VjcmV0\n-----END PRIVATE KEY-----\n";
        let (problem, suggestion) = private_key(key).unwrap_err();
        assert!(!format!("{problem}{suggestion:?}").contains("c2Vj"), "{problem}");
    }

    #[test]
    fn private_key_skips_other_blocks_and_reports_a_passphrase() {
        let key = "-----BEGIN EC PARAMETERS-----\nBg==\n-----END EC PARAMETERS-----\n-----BEGIN EC PRIVATE KEY-----AAEC-----END EC PRIVATE KEY-----";
        assert!(matches!(private_key(&[FIRST_CERTIFICATE, key].concat()), Ok(PrivateKeyDer::Sec1(_))));
        for text in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAEC\n-----END ENCRYPTED PRIVATE KEY-----",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nAAEC\n-----END RSA PRIVATE KEY-----",
        ] {
            assert_eq!(private_key(text).unwrap_err().0, "the private key has a passphrase");
        }
    }
}
