//! `basic_auth`: a user name and a password (RFC 7617).
//!
//! Invariant: a user who is not known takes as long as one who is. Neighbours: `guard` calls, `passwords` verifies,
//! `config::password` knows hashes.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use http::{HeaderMap, HeaderValue, header};

use crate::{
    config::{
        document,
        password::{self, PasswordHash},
    },
    proxy::{
        policy::{
            credential::{Cause, Grant, Proof, Refusal, VerifiedCredential, challenge, credential},
            passwords::{Login, Passwords, Verified},
            refresher::{Kept, Watched},
        },
        worker::error::ProxyError,
    },
};

/// Longer ones are nobody's.
const PASSWORD_BYTES_MAX: usize = 1024;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

#[derive(Debug)]
pub(super) struct BasicAuth {
    policy: document::BasicAuth,
    users: Known,
    challenge: HeaderValue,
}

type Hashes = BTreeMap<String, PasswordHash>;

#[derive(Debug)]
enum Known {
    Fixed(Hashes),
    File(Arc<Watched<Hashes>>),
}

// === impl BasicAuth ===

impl BasicAuth {
    pub(super) fn new(policy: &document::BasicAuth) -> Result<BasicAuth, String> {
        let users = match &policy.users_file {
            None => Known::Fixed(policy.users.clone()),
            Some(path) => {
                let (file, was_read) = (path.display().to_string(), AtomicBool::new(false));
                let read = move |text: &str| {
                    let users = users_of(&file, text);
                    // Later, the last one may have been deleted.
                    if users.is_empty() && !was_read.swap(true, Ordering::Relaxed) {
                        let suggestion = "htpasswd -nB NAME prints a line for it".to_owned();
                        let problem = "there is no user in it, so nobody would be accepted";
                        return Err((problem.into(), Some(suggestion)));
                    }
                    was_read.store(true, Ordering::Relaxed);
                    Ok(users)
                };
                Known::File(Watched::open(path, read)?)
            }
        };
        Ok(BasicAuth {
            users,
            challenge: challenge(&format!("Basic realm=\"{}\", charset=\"UTF-8\"", policy.realm)),
            policy: policy.clone(),
        })
    }

    /// What must be kept fresh for it.
    pub(super) fn kept(&self) -> Option<Arc<dyn Kept>> {
        match &self.users {
            Known::Fixed(_) => None,
            Known::File(file) => Some(Arc::clone(file) as _),
        }
    }

    /// The user whose password the request has.
    pub(super) async fn check(
        &self,
        headers: &HeaderMap,
        client: IpAddr,
        passwords: &Passwords,
        verified: &Verified,
    ) -> Result<Grant, Refusal> {
        const WRONG: &str = "the user or the password is wrong";
        let wrong = |reason| self.refuse(Cause::WrongCredential, reason);
        let text = credential(headers, "basic").map_err(wrong)?;
        let text =
            text.ok_or_else(|| self.refuse(Cause::NoCredential, "a user name and a password are required"))?;
        let (user, password) = read(text).ok_or_else(|| wrong("the credentials are malformed"))?;
        let known = match &self.users {
            Known::Fixed(users) => find(users, &user),
            Known::File(file) => find(&file.value(), &user),
        };
        let (hash, is_known) = known.ok_or_else(|| wrong(WRONG))?;
        if !passwords.verify(&user, Login { hash, is_known, password }, client, verified).await? {
            return Err(wrong(WRONG));
        }
        let told = HeaderValue::from_str(&user).map_err(|_| wrong(WRONG))?;
        Ok(Grant {
            proof: Proof::Credential(VerifiedCredential {
                text: text.into(),
                field: header::AUTHORIZATION,
                is_in_authorization: true,
                is_forwarded: self.policy.forward_credential,
            }),
            user: Some(user.into_bytes()),
            fields: vec![(self.policy.forward_user.clone(), told)],
        })
    }

    fn refuse(&self, cause: Cause, reason: &'static str) -> Refusal {
        Refusal { error: ProxyError::unauthorized(self.challenge.clone(), reason), cause }
    }
}

/// Each line that cannot be used is in the log, and keeps nobody else out.
fn users_of(file: &str, text: &str) -> Hashes {
    password::htpasswd(text, |(problem, suggestion)| {
        tracing::warn!(file, suggestion, "a line of a users file: {problem}");
    })
}

/// User and password of the credentials.
fn read(text: &str) -> Option<(String, Vec<u8>)> {
    let mut bytes = BASE64.decode(text).ok()?;
    let colon = bytes.iter().position(|byte| *byte == b':')?;
    let password = bytes.split_off(colon + 1);
    bytes.pop();
    let fits = password.len() <= PASSWORD_BYTES_MAX;
    String::from_utf8(bytes).ok().filter(|_| fits).map(|user| (user, password))
}

/// The hash to verify with, and whether it is the user's: any other takes as long for one who is not known. None
/// only if there are no users at all.
fn find(users: &Hashes, user: &str) -> Option<(PasswordHash, bool)> {
    let known = users.get(user);
    known.or_else(|| users.values().next()).map(|hash| (hash.clone(), known.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HASH: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";

    #[test]
    fn credentials_are_read_up_to_the_first_colon() {
        let read = |text: &str| read(&BASE64.encode(text));
        assert_eq!(read("ada:a:b"), Some(("ada".into(), b"a:b".to_vec())));
        assert_eq!(read("ada:"), Some(("ada".into(), Vec::new())));
        assert_eq!(read("ada"), None);
        assert_eq!(crate::proxy::policy::basic_auth::read("YWRhOng"), Some(("ada".into(), b"x".to_vec())));
        assert_eq!(crate::proxy::policy::basic_auth::read("YWRhOng=="), None);
        assert_eq!(crate::proxy::policy::basic_auth::read("***"), None);
    }

    #[test]
    fn a_user_who_is_not_known_is_verified_against_another_hash() {
        let hash = PasswordHash::new(HASH).unwrap();
        let users = Hashes::from([("ada".to_owned(), hash.clone())]);
        assert_eq!(find(&users, "ada"), Some((hash.clone(), true)));
        assert_eq!(find(&users, "eve"), Some((hash, false)));
        assert_eq!(find(&Hashes::new(), "ada"), None);
    }
}
