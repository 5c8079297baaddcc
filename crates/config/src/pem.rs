//! PEM as people save it: certificates and keys between `-----BEGIN` and `-----END`.
//!
//! Invariants: every `-----BEGIN` is read or refused, so that no certificate of a bundle is lost without a word; line ends
//! may be missing, doubled or those of Windows; no message repeats anything of a text, which may be a key.
//! Neighbour: `certificates` makes of it what rustls takes.

use base64::{
    Engine,
    alphabet::STANDARD,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use super::{problem::Refusal, saved_text::without_mark};

const BEGIN: &str = "-----BEGIN ";
const DASHES: &str = "-----";
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

/// What stands between a `-----BEGIN` and its `-----END`.
struct Section<'a> {
    label: &'a str,
    /// Where it begins, from 1.
    line: usize,
    content: &'a str,
}

/// The certificates of a text, in their order. Other things may stand between them.
///
/// # Errors
/// That there is none, or that one cannot be read.
pub fn certificates(text: &str) -> Result<Vec<CertificateDer<'static>>, Refusal> {
    let mut found = Vec::new();
    for section in sections(text)? {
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
    if found.is_empty() { Err(nothing("certificate", text)) } else { Ok(found) }
}

/// The first private key of a text.
///
/// # Errors
/// That there is none, or that it cannot be read.
pub fn private_key(text: &str) -> Result<PrivateKeyDer<'static>, Refusal> {
    for section in sections(text)? {
        let make: fn(Vec<u8>) -> PrivateKeyDer<'static> = match section.label {
            "PRIVATE KEY" => |key| PrivateKeyDer::Pkcs8(key.into()),
            "RSA PRIVATE KEY" => |key| PrivateKeyDer::Pkcs1(key.into()),
            "EC PRIVATE KEY" => |key| PrivateKeyDer::Sec1(key.into()),
            "ENCRYPTED PRIVATE KEY" => return Err(has_passphrase()),
            _ => continue,
        };
        if section.content.contains("ENCRYPTED") {
            return Err(has_passphrase());
        }
        return Ok(make(section.decode()?));
    }
    Err(nothing("private key", text))
}

fn has_passphrase() -> Refusal {
    (
        "the private key has a passphrase".into(),
        Some("write it without one: openssl pkey -in KEY -out NEW".into()),
    )
}

fn nothing(what: &str, text: &str) -> Refusal {
    let suggestion = if text.trim().is_empty() {
        "the file is empty".to_owned()
    } else {
        format!("it begins with {BEGIN}{}{DASHES}", what.to_uppercase())
    };
    (format!("there is no {what} in PEM"), Some(suggestion))
}

fn sections(text: &str) -> Result<Vec<Section<'_>>, Refusal> {
    let text = without_mark(text);
    let mut sections = Vec::new();
    let mut rest = text;
    loop {
        let line_at = |at: usize| text[..text.len() - rest.len() + at].matches('\n').count() + 1;
        let begin = rest.find(BEGIN);
        // Editors make other dashes of those at both ends.
        if let Some(end) = rest[..begin.unwrap_or(rest.len())].find("END CERTIFICATE") {
            let problem = format!("the certificate that ends on line {} has no beginning", line_at(end));
            return Err((problem, Some(format!("its first line is {BEGIN}CERTIFICATE{DASHES}"))));
        }
        // Pages and mails make other spaces of plain ones.
        if let Some(other) = rest[..begin.unwrap_or(rest.len())].find(BEGIN.trim_end()) {
            let problem = format!("no plain space follows the `-----BEGIN` on line {}", line_at(other));
            return Err((problem, Some("copy it again, as plain text".to_owned())));
        }
        let Some(begin) = begin else { return Ok(sections) };
        let line = line_at(begin);
        let refuse = |problem: &str| {
            (format!("{problem}, on line {line}"), Some("check that the file is whole".to_owned()))
        };
        let after = &rest[begin + BEGIN.len()..];
        let (label, after) = after.split_once(DASHES).ok_or_else(|| refuse("a `-----BEGIN` has no end"))?;
        if label.len() > 64 || label.contains('\n') {
            return Err(refuse("a `-----BEGIN` has no end"));
        }
        let end = format!("-----END {label}{DASHES}");
        let Some((content, after)) = after.split_once(&end).filter(|(content, _)| !content.contains(BEGIN))
        else {
            return Err(refuse("what begins here has no `-----END`"));
        };
        sections.push(Section { label, line, content });
        rest = after;
    }
}

// === impl Section ===

impl Section<'_> {
    fn decode(&self) -> Result<Vec<u8>, Refusal> {
        // JSON and variables have line ends as `\n`. Base64 has no backslash.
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

    const ONE: &str = "-----BEGIN CERTIFICATE-----\nAAEC\nAwQF\n-----END CERTIFICATE-----\n";
    const TWO: &str = "-----BEGIN CERTIFICATE-----\nBgcI\n-----END CERTIFICATE-----\n";

    fn found(text: &str) -> Vec<Vec<u8>> {
        certificates(text).unwrap().iter().map(|found| found.to_vec()).collect()
    }

    #[test]
    fn no_certificate_of_a_bundle_is_lost_however_it_was_saved() {
        let both = [vec![0, 1, 2, 3, 4, 5], vec![6, 7, 8]];
        let plain = [ONE, TWO].concat();
        for text in [
            plain.clone(),
            format!("\u{feff}{plain}"),
            plain.replace('\n', "\r\n"),
            plain.replace('\n', ""),
            plain.replace('\n', " "),
            plain.replace('\n', "\\r\\n"),
            plain.replace('\n', "\u{a0}\n"),
            format!("{}{TWO}", ONE.trim_end()),
            format!("# the shop\nsubject=CN = a\n{ONE}\n\n  {TWO}"),
            format!("{ONE}\u{feff}{TWO}"),
        ] {
            assert_eq!(found(&text), both, "{text:?}");
        }
    }

    #[test]
    fn what_is_broken_is_refused_and_nothing_of_it_is_shown() {
        for (text, expected) in [
            ("", "there is no certificate in PEM"),
            ("-----BEGIN CERTIFICATE-----\nAAEC", "what begins here has no `-----END`, on line 1"),
            (
                &format!("-----BEGIN CERTIFICATE-----\nAAEC\n{TWO}"),
                "what begins here has no `-----END`, on line 1",
            ),
            (&format!("{ONE}{}", &TWO[1..]), "the certificate that ends on line 7 has no beginning"),
            (&(ONE.replace("-----", "—–") + TWO), "the certificate that ends on line 4 has no beginning"),
            (&(TWO.replace(' ', "\u{a0}") + ONE), "no plain space follows the `-----BEGIN` on line 1"),
            (&ONE.replace("AwQF", "A!QF"), "the certificate on line 1 is damaged"),
            (
                &format!("{ONE}{}", TWO.replace("-----END CERTIFICATE-----", "-----END CERT")),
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
    fn a_key_is_found_behind_other_things_and_one_with_a_passphrase_is_named() {
        let key = "-----BEGIN EC PARAMETERS-----\nBg==\n-----END EC PARAMETERS-----\n-----BEGIN EC PRIVATE KEY-----AAEC-----END EC PRIVATE KEY-----";
        assert!(matches!(private_key(&[ONE, key].concat()), Ok(PrivateKeyDer::Sec1(_))));
        for text in [
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAEC\n-----END ENCRYPTED PRIVATE KEY-----",
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\n\nAAEC\n-----END RSA PRIVATE KEY-----",
        ] {
            assert_eq!(private_key(text).unwrap_err().0, "the private key has a passphrase");
        }
    }
}
