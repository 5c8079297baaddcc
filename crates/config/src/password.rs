//! Parses and verifies password hashes: bcrypt, Argon2, and the legacy htpasswd formats.
//!
//! Hashes that would take too much time or memory to verify are rejected when parsed. Hashes never appear in
//! messages or `Debug` output.

mod apr1;

use std::{collections::BTreeMap, fmt, str::FromStr};

use argon2::{
    Argon2, Params,
    password_hash::{PasswordVerifier, phc},
};
use aws_lc_rs::{
    constant_time::verify_slices_are_equal,
    digest::{SHA1_FOR_LEGACY_USE_ONLY, digest},
};
use base64::{Engine, engine::general_purpose::STANDARD};

use super::problem::Refusal;

/// Maximum bcrypt cost. Each step doubles the time, and cost 12 takes about 250 ms.
const BCRYPT_COST_MAX: u32 = 15;
/// Maximum memory for one Argon2 verification, in KiB.
const ARGON2_MEMORY_KIB_MAX: u32 = 256 << 10;
/// Maximum product of Argon2 memory (in KiB) and passes.
const ARGON2_WORK_MAX: u64 = 1 << 20;
const ARGON2_LANES_MAX: u32 = 16;

/// The suggestion shown for an invalid or weak hash.
const HOW_TO_HASH: &str = "htpasswd -nB NAME makes a bcrypt hash, argon2 SALT -id -e an argon2id one";

/// A password's hash.
#[derive(Clone, PartialEq, Eq)]
pub struct PasswordHash(pub(crate) String);

impl PasswordHash {
    /// Parses a password hash.
    ///
    /// # Errors
    /// Fails if the hash is malformed, unsupported or too expensive. The message does not quote the hash.
    pub fn new(text: &str) -> Result<Self, Refusal> {
        let how = || Some(HOW_TO_HASH.to_owned());
        let prefix = |prefixes: &[&str]| prefixes.iter().any(|prefix| text.starts_with(prefix));
        if prefix(&["$2a$", "$2b$", "$2y$"]) {
            let parts = bcrypt::HashParts::from_str(text);
            let cost = parts.map_err(|_| ("this bcrypt hash is malformed".to_owned(), how()))?.get_cost();
            return if (4..=BCRYPT_COST_MAX).contains(&cost) {
                Ok(Self(text.to_owned()))
            } else {
                Err((format!("the bcrypt cost {cost} is not from 4 to {BCRYPT_COST_MAX}"), None))
            };
        }
        if prefix(&["$argon2id$", "$argon2i$", "$argon2d$"]) {
            return Self::parse_argon2(text);
        }
        if let Some((salt, hash)) = text.strip_prefix("$apr1$").and_then(|rest| rest.split_once('$')) {
            let is_whole = (1..=8).contains(&salt.len()) && hash.len() == 22;
            return if is_whole {
                Ok(Self(text.to_owned()))
            } else {
                Err(("this MD5 hash is malformed".into(), how()))
            };
        }
        if let Some(hash) = text.strip_prefix("{SHA}") {
            let is_whole = STANDARD.decode(hash).is_ok_and(|hash| hash.len() == 20);
            return if is_whole {
                Ok(Self(text.to_owned()))
            } else {
                Err(("this SHA-1 hash is malformed".into(), how()))
            };
        }
        let problem = if prefix(&["$apr1$", "$1$", "$5$", "$6$", "$2x$"]) {
            "this kind of hash is not supported; bcrypt and argon2 are"
        } else {
            "this is not a hash: passwords must not be stored in plain text"
        };
        Err((problem.to_owned(), how()))
    }

    /// Represents an unresolved reference to a stored secret. No password matches it.
    pub(crate) fn stand_in(reference: String) -> Self {
        Self(reference)
    }

    fn parse_argon2(text: &str) -> Result<Self, Refusal> {
        let broken = || ("this argon2 hash is malformed".to_owned(), Some(HOW_TO_HASH.to_owned()));
        let hash = phc::PasswordHash::new(text).map_err(|_| broken())?;
        if hash.salt.is_none() || hash.hash.is_none() || !matches!(hash.version, None | Some(0x10 | 0x13)) {
            return Err(broken());
        }
        let params = Params::try_from(&hash).map_err(|_| broken())?;
        let work = u64::from(params.m_cost()) * u64::from(params.t_cost());
        if params.m_cost() > ARGON2_MEMORY_KIB_MAX
            || work > ARGON2_WORK_MAX
            || params.p_cost() > ARGON2_LANES_MAX
        {
            return Err((
                format!(
                    "this argon2 hash costs too much to verify: m={}, t={}, p={}",
                    params.m_cost(),
                    params.t_cost(),
                    params.p_cost()
                ),
                Some(format!(
                    "m is at most {ARGON2_MEMORY_KIB_MAX}, m times t at most {ARGON2_WORK_MAX}, p at most {ARGON2_LANES_MAX}"
                )),
            ));
        }
        Ok(Self(text.to_owned()))
    }

    /// Returns whether `password` matches the hash. This is slow by design and must not run on a proxy worker
    /// thread.
    #[must_use]
    pub fn verifies(&self, password: &[u8]) -> bool {
        let is = |hash: &[u8], expected: &[u8]| verify_slices_are_equal(hash, expected).is_ok();
        if self.0.starts_with("$2") {
            bcrypt::verify(password, &self.0).unwrap_or(false)
        } else if let Some((salt, hash)) = self.0.strip_prefix("$apr1$").and_then(|rest| rest.split_once('$'))
        {
            is(apr1::hash(password, salt.as_bytes()).as_bytes(), hash.as_bytes())
        } else if let Some(hash) = self.0.strip_prefix("{SHA}") {
            is(STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, password)).as_bytes(), hash.as_bytes())
        } else {
            Argon2::default().verify_password(password, self.0.as_str()).is_ok()
        }
    }

    /// Returns the memory that [`Self::verifies`] allocates, which is negligible except for Argon2.
    #[doc(hidden)]
    #[must_use]
    pub fn memory_bytes(&self) -> usize {
        let params = phc::PasswordHash::new(&self.0).ok().and_then(|hash| Params::try_from(&hash).ok());
        params.filter(|_| self.0.starts_with("$argon2")).map_or(0, |params| params.m_cost() as usize * 1024)
    }

    /// Returns a warning and a suggestion if the hash uses a weak algorithm.
    #[must_use]
    pub fn warning(&self) -> Option<Refusal> {
        let is_weak = self.0.starts_with("$apr1$") || self.0.starts_with("{SHA}");
        is_weak
            .then(|| ("weak password hash: MD5 and SHA-1 are easy to crack".into(), Some(HOW_TO_HASH.into())))
    }

    /// Returns the encoded hash, for use in a cache key.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(…)")
    }
}

/// Returns whether `name` is a valid user name, which must be safe in Basic credentials and in a header
/// value.
#[must_use]
pub fn is_user(name: &str) -> bool {
    !name.is_empty() && !name.contains(|c: char| c.is_control() || c.is_whitespace() || c == ':')
}

/// Parses the `name:hash` lines of an htpasswd file, skipping empty lines and `#` comments. Invalid lines and
/// weak hashes are passed to `report` and do not affect other users.
pub fn htpasswd(text: &str, mut report: impl FnMut(Refusal)) -> BTreeMap<String, PasswordHash> {
    parse_htpasswd(text, |_, refusal| report(refusal))
}

/// The effect of a problem in a line of an htpasswd file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LineProblem {
    /// The line is not of the form `NAME:HASH`, and is skipped.
    Malformed,
    /// The line repeats a user or has an unusable hash, and is skipped.
    Unusable,
    /// The line is used, although its hash is easy to crack.
    WeakHash,
}

/// Like [`htpasswd`], but also passes the effect of each problem to `report`.
pub fn parse_htpasswd(
    text: &str,
    mut report: impl FnMut(LineProblem, Refusal),
) -> BTreeMap<String, PasswordHash> {
    let mut users = BTreeMap::new();
    for (index, line) in text.lines().enumerate() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let mut report = |effect, (problem, suggestion): Refusal| {
            report(effect, (format!("line {}: {problem}", index + 1), suggestion));
        };
        let Some((name, hash)) = line.split_once(':') else {
            // Do not quote the line, because it may be a password.
            report(LineProblem::Malformed, ("there is no `:`".into(), Some("a line is NAME:HASH".into())));
            continue;
        };
        if !is_user(name) {
            let suggestion = Some("use no spaces or control characters".into());
            report(LineProblem::Malformed, ("the name cannot be a user's".into(), suggestion));
        } else if users.contains_key(name) {
            let suggestion = Some("keep one of them".into());
            report(LineProblem::Unusable, (format!("`{name}` is a user already"), suggestion));
        } else {
            // Ignore anything after a second colon, because nginx allows `name:hash:comment`.
            match PasswordHash::new(hash.split_once(':').map_or(hash, |(hash, _)| hash)) {
                Ok(hash) => {
                    if let Some(warning) = hash.warning() {
                        report(LineProblem::WeakHash, warning);
                    }
                    users.insert(name.to_owned(), hash);
                }
                Err(refusal) => report(LineProblem::Unusable, refusal),
            }
        }
    }
    users
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Hashes of the password `secret`, generated with libxcrypt and OpenSSL.
    const BCRYPT: &str = "$2b$05$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO";
    const ARGON2: &str =
        "$argon2id$v=19$m=1024,t=2,p=1$c2FsdHNhbHRzYWx0$RGrC2kghhmdFPTu+VWYImMCAKqufCVt9PjEVxccoErs";

    const APR1: &str = "$apr1$c2FsdHNh$s4a3P1BLrw.fbnwDbJ0Qi1";
    const SHA: &str = "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ=";

    #[test]
    fn hashes_of_other_tools_verify() {
        for text in [BCRYPT, ARGON2, APR1, SHA] {
            let hash = PasswordHash::new(text).unwrap();
            assert_eq!(hash.warning().is_some(), matches!(text, APR1 | SHA), "{text}");
            assert!(hash.verifies(b"secret"), "{text}");
            assert!(!hash.verifies(b"Secret") && !hash.verifies(b""), "{text}");
            assert_eq!(format!("{hash:?}"), "PasswordHash(…)");
        }
    }

    #[test]
    fn invalid_or_expensive_hashes_are_rejected_without_being_quoted() {
        for (text, expected) in [
            ("hunter2", "this is not a hash: passwords must not be stored in plain text"),
            ("$apr1$abc$def", "this MD5 hash is malformed"),
            ("{SHA}W6ph5Mm5", "this SHA-1 hash is malformed"),
            ("$6$abc$def", "this kind of hash is not supported; bcrypt and argon2 are"),
            ("$2b$12$short", "this bcrypt hash is malformed"),
            (
                "$2b$31$xSDFDm4f40x70jJMg/StdO6u92XmuCB5.MBF3lSI0tlsTWkTKF/qO",
                "the bcrypt cost 31 is not from 4 to 15",
            ),
            ("$argon2id$v=19$m=65536,t=3,p=4$c2FsdA", "this argon2 hash is malformed"),
            (
                "$argon2id$v=19$m=4194304,t=1,p=4$c29tZXNhbHQ$MTIzNDU2Nzg5MDEyMzQ1Njc4OTAxMjM0NTY3ODkwMTI",
                "this argon2 hash costs too much to verify: m=4194304, t=1, p=4",
            ),
        ] {
            let (problem, _) = PasswordHash::new(text).unwrap_err();
            assert_eq!(problem, expected, "{text}");
        }
    }

    #[test]
    fn an_htpasswd_file_is_read_line_by_line() {
        let read = |text: &str| {
            let mut problems = Vec::new();
            let users = htpasswd(text, |(problem, _)| problems.push(problem));
            (users.into_keys().collect::<Vec<_>>(), problems)
        };
        let (users, problems) =
            read(&format!("# people\n\nada:{BCRYPT}\nbob\n grace:{ARGON2} \neve:{APR1}:of sales"));
        assert_eq!(users, ["ada", "eve", "grace"]);
        let expected =
            ["line 4: there is no `:`", "line 6: weak password hash: MD5 and SHA-1 are easy to crack"];
        assert_eq!(problems, expected);
        for (text, expected) in [
            ("ada", "line 1: there is no `:`"),
            ("\nada:plain", "line 2: this is not a hash: passwords must not be stored in plain text"),
            ("bob pass:word", "line 1: the name cannot be a user's"),
            (&format!("ada:{BCRYPT}\nada:{BCRYPT}"), "line 2: `ada` is a user already"),
        ] {
            assert_eq!(read(text).1, [expected]);
        }
    }
}
