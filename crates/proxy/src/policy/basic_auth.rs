//! The `basic_auth` policy (RFC 7617).
//!
//! An unknown user takes as long to reject as a known user, so that timing does not reveal user names.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use base64::{
    Engine, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use gogate_config::{
    document,
    header_text::utf8_header_value,
    password::{self, LineProblem, PasswordHash},
    weak_cache::WeakCache,
};
use gogate_http::worker::error::ProxyError;
use http::{HeaderMap, HeaderValue, header};

use crate::{
    auth::{
        credential::{
            AuthGrant, AuthGrantReason, Refusal, RefusalCause, VerifiedCredential, credential,
            www_authenticate_value,
        },
        passwords::{PasswordAttempt, PasswordCache, PasswordVerifier},
    },
    reloading::refresher::{ParsedContent, Refreshable, SharedKeyList},
};

/// Longer passwords are rejected without being hashed.
const PASSWORD_BYTES_MAX: usize = 1024;

const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

#[derive(Debug)]
pub(super) struct BasicAuth {
    policy: document::BasicAuth,
    users: UserSource,
    challenge: HeaderValue,
}

type PasswordHashesByUser = BTreeMap<String, PasswordHash>;

#[derive(Debug)]
enum UserSource {
    Fixed(PasswordHashesByUser),
    File(Arc<SharedKeyList<PasswordHashesByUser>>),
}

impl BasicAuth {
    pub(super) fn new(policy: &document::BasicAuth) -> Result<BasicAuth, String> {
        static USERS_FILES: WeakCache<ParsedContent<PasswordHashesByUser>> = WeakCache::new();
        let users = match &policy.users_file {
            None => UserSource::Fixed(policy.users.clone()),
            Some(path) => UserSource::File(SharedKeyList::open_shared(path, &USERS_FILES, parse_users)?),
        };
        Ok(BasicAuth {
            users,
            challenge: www_authenticate_value(&format!(
                "Basic realm=\"{}\", charset=\"UTF-8\"",
                policy.realm
            )),
            policy: policy.clone(),
        })
    }

    pub(super) fn refreshable(&self) -> Option<Arc<dyn Refreshable>> {
        match &self.users {
            UserSource::Fixed(_) => None,
            UserSource::File(file) => Some(Arc::clone(file) as _),
        }
    }

    /// Verifies the request's user name and password.
    pub(super) async fn verify_request(
        &self,
        headers: &HeaderMap,
        client: IpAddr,
        passwords: &PasswordVerifier,
        verified: &PasswordCache,
    ) -> Result<AuthGrant, Refusal> {
        const WRONG_CREDENTIALS_MESSAGE: &str = "the user or the password is wrong";
        let wrong = |reason| self.build_refusal(RefusalCause::WrongCredential, reason);
        let text = credential(headers, "basic").map_err(wrong)?;
        let text = text.ok_or_else(|| {
            self.build_refusal(RefusalCause::NoCredential, "a user name and a password are required")
        })?;
        let (user, password) =
            parse_basic_credentials(text).ok_or_else(|| wrong("the credentials are malformed"))?;
        let known = match &self.users {
            UserSource::Fixed(users) => find_password_hash(users, &user),
            UserSource::File(file) => find_password_hash(&file.value().value, &user),
        };
        let (hash, is_known) = known.ok_or_else(|| wrong(WRONG_CREDENTIALS_MESSAGE))?;
        if !passwords.verify(&user, PasswordAttempt { hash, is_known, password }, client, verified).await? {
            return Err(wrong(WRONG_CREDENTIALS_MESSAGE));
        }
        let user_header = utf8_header_value(&user).map_err(|_| wrong(WRONG_CREDENTIALS_MESSAGE))?;
        Ok(AuthGrant {
            basis: AuthGrantReason::Credential(VerifiedCredential {
                text: text.into(),
                field: header::AUTHORIZATION,
                is_in_authorization: true,
                is_forwarded: self.policy.forward_credential,
                basic_user: Some(user_header.clone()),
            }),
            user: Some(user.into_bytes()),
            fields: vec![(self.policy.forward_user.clone(), user_header)],
        })
    }

    fn build_refusal(&self, cause: RefusalCause, reason: &'static str) -> Refusal {
        Refusal { error: ProxyError::unauthorized(self.challenge.clone(), reason), cause }
    }
}

/// Parses an htpasswd file. Invalid lines are skipped, so that other users can still log in.
///
/// Fails only if no line has the form `NAME:HASH`. A line with an unusable hash is enough for success, because
/// replacing a hash with `!` is a common way to lock a user out, even the only one.
fn parse_users(
    file: &str,
    text: &str,
) -> Result<ParsedContent<PasswordHashesByUser>, gogate_config::Refusal> {
    let mut problems = Vec::new();
    let users = password::parse_htpasswd(text, |effect, refusal| problems.push((effect, refusal)));
    let is_malformed =
        users.is_empty() && problems.iter().all(|(effect, _)| *effect == LineProblem::Malformed);
    let mut skipped = problems.iter().filter(|(effect, _)| *effect != LineProblem::WeakHash);
    match skipped.next().map(|(_, refusal)| refusal.clone()) {
        Some(refusal) if is_malformed => Err(refusal),
        skipped => {
            for (_, (problem, suggestion)) in problems {
                tracing::warn!(file, suggestion, "problem in a line of a users file: {problem}");
            }
            Ok(ParsedContent { value: users, skipped })
        }
    }
}

/// Decodes Basic credentials into the user name and the password.
fn parse_basic_credentials(text: &str) -> Option<(String, Vec<u8>)> {
    let mut bytes = BASE64.decode(text).ok()?;
    let colon = bytes.iter().position(|byte| *byte == b':')?;
    let password = bytes.split_off(colon + 1);
    bytes.pop();
    let fits = password.len() <= PASSWORD_BYTES_MAX;
    String::from_utf8(bytes).ok().filter(|_| fits).map(|user| (user, password))
}

/// Returns a hash to verify and whether the user exists. An unknown user gets another user's hash, so that
/// verification takes equally long. Returns `None` only if there are no users.
fn find_password_hash(users: &PasswordHashesByUser, user: &str) -> Option<(PasswordHash, bool)> {
    let known = users.get(user);
    known.or_else(|| users.values().next()).map(|hash| (hash.clone(), known.is_some()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const BCRYPT_HASH: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";

    #[test]
    fn credentials_are_read_up_to_the_first_colon() {
        let parse = |text: &str| parse_basic_credentials(&BASE64.encode(text));
        assert_eq!(parse("ada:a:b"), Some(("ada".into(), b"a:b".to_vec())));
        assert_eq!(parse("ada:"), Some(("ada".into(), Vec::new())));
        assert_eq!(parse("ada"), None);
        assert_eq!(parse_basic_credentials("YWRhOng"), Some(("ada".into(), b"x".to_vec())));
        assert_eq!(parse_basic_credentials("YWRhOng=="), None);
        assert_eq!(parse_basic_credentials("***"), None);
    }

    #[test]
    fn policies_share_the_users_of_one_file_only_while_its_content_is_the_same() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let users_after_writing = |user: &str| {
            std::fs::write(file.path(), format!("{user}:{BCRYPT_HASH}\n")).unwrap();
            let text =
                format!("policies: {{ a: {{ basic_auth: {{ users_file: {} }} }} }}", file.path().display());
            let document = gogate_config::check::document(&text).unwrap();
            let document::PolicyKind::BasicAuth(policy) = &document.policies["a"].kinds[0] else {
                panic!("another policy")
            };
            let UserSource::File(users) = BasicAuth::new(policy).unwrap().users else {
                panic!("no file is read")
            };
            Arc::clone(&**users.value())
        };
        let [first, second, changed] = ["ada", "ada", "bob"].map(users_after_writing);
        assert!(Arc::ptr_eq(&first, &second));
        assert!(changed.value.keys().eq(["bob"]));
    }

    #[test]
    fn an_unknown_user_is_verified_against_another_hash() {
        let hash = PasswordHash::new(BCRYPT_HASH).unwrap();
        let users = PasswordHashesByUser::from([("ada".to_owned(), hash.clone())]);
        assert_eq!(find_password_hash(&users, "ada"), Some((hash.clone(), true)));
        assert_eq!(find_password_hash(&users, "eve"), Some((hash, false)));
        assert_eq!(find_password_hash(&PasswordHashesByUser::new(), "ada"), None);
    }
}
