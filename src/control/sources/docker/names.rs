//! What things of containers are called in the document and in the registry.
//!
//! Invariant: each kind of service has an ending of its own, so that no label can make its container an endpoint of a service
//! that somebody else declared, or of one that decides about logins.

use crate::config::{docker::ENDING, sha256_hex};

/// The part of the document that has the routes of containers.
pub(super) const PART: &str = "docker";

/// The beginning of the id of each instance.
pub(super) const INSTANCES: &str = "docker-";

/// In an instance's metadata: its engine.
pub(super) const ENGINE: &str = "docker_engine";
/// In an instance's metadata: [`PUBLISHED`], [`NETWORK`] or [`LOGIN`].
pub(super) const REACHED_BY: &str = "docker_address";
/// A port of the machine.
pub(super) const PUBLISHED: &str = "published";
/// An address that the engine gives to the next container.
pub(super) const NETWORK: &str = "network";
/// What a `forwardAuth` names.
pub(super) const LOGIN: &str = "login";

/// Bytes of a name: with another one and an ending, it is still one of the document.
const NAME_MAX: usize = 56;

/// A name of a label as one of the document.
pub(super) fn plain(name: &str) -> String {
    let words = name.split(|c: char| !(c.is_ascii_alphanumeric() || c == '_'));
    let words: Vec<&str> = words.filter(|word| !word.is_empty()).collect();
    let joined = words.join("-").to_ascii_lowercase();
    match joined.trim_start_matches(['_', '-']) {
        "" => "default".to_owned(),
        long if long.len() > NAME_MAX => format!("{}-{}", &long[..NAME_MAX - 13], short_hash(long)),
        name => name.to_owned(),
    }
}

pub(super) fn http_service(name: &str) -> String {
    format!("{name}{ENDING}")
}

pub(super) fn tcp_service(name: &str) -> String {
    format!("{name}{ENDING}-tcp")
}

/// The service that `forwardAuth` asks at `SCHEME://HOST:PORT`. A container that may not name loopback addresses does not share
/// it with one that may.
pub(super) fn login_service(origin: &str, shares_loopback: bool) -> String {
    format!("login-{}{ENDING}-auth", short_hash(&format!("{origin} {shares_loopback}")))
}

/// Stands for `noop@internal`; the document does not have it.
pub(super) fn idle_service() -> String {
    format!("noop{ENDING}-internal")
}

/// What the ids of all instances of an engine begin with.
pub(super) fn instances_of(engine: &str) -> String {
    format!("{INSTANCES}{engine}-")
}

/// What the ids of all instances of a container begin with. Ids that are not as Docker makes them may begin alike.
pub(super) fn instances_of_container(engine: &str, container: &str) -> String {
    format!("{}{}-", instances_of(engine), short_hash(container))
}

pub(super) fn short_hash(text: &str) -> String {
    sha256_hex(text.as_bytes())[..12].to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::check_name;

    #[test]
    fn every_name_of_a_label_becomes_one_of_the_document() {
        assert_eq!(plain("My_App v2"), "my_app-v2");
        let long = "x".repeat(300);
        for name in ["", "_", "-a", "ü", "a.docker-auth", &long] {
            let name = plain(name);
            assert!(!name.contains('.') && check_name(&format!("{name}-{name}{ENDING}")).is_ok(), "{name}");
        }
        assert_ne!(plain(&long), plain(&format!("{long}y")));
    }
}
