//! Describes one way in which a new version of the document grants more access.

use std::fmt;

use super::{addresses::Addresses, credentials::Credential};

/// Maximum number of openings that a summary names.
const SUMMARIZED_MAX: usize = 5;

/// The loss of one protection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Opening {
    /// The route or listener that was protected.
    pub subject: Subject,
    /// The name of the policy, or else the key, that protected the subject.
    pub protection: String,
    /// The way in which the protection is lost.
    pub loss: Loss,
    /// The route that receives the requests now, if that is another route.
    pub served_by: Option<String>,
}

/// The entry of the document that loses a protection.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    /// All routes.
    Document,
    /// The listener with this name.
    Listener(String),
    /// The route with this name.
    Route(String),
    /// A route that only the new version has. It loses nothing, but can accept a withdrawn credential.
    NewRoute(String),
    /// A policy that gains a key or password which no route accepts yet.
    Policy(String),
}

/// The way in which a protection is lost.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Loss {
    /// No protection applies any more.
    Public,
    /// The protection no longer applies, but others may.
    Removed,
    /// The requests no longer get this fixed error status.
    Refusal(u16),
    /// These addresses are accepted in addition.
    Addresses(Addresses),
    /// This path no longer needs a token.
    SkippedPath(String),
    /// The named policy applies instead, and accepts other clients.
    Replaced(String),
    /// This key of the policy accepts more clients.
    Relaxed(&'static str),
    /// A further credential is accepted. That is ordinary, unless the credential had been withdrawn.
    Credential(Credential),
    /// The subject is reachable on further listeners or interfaces, or matches further requests.
    Reach,
    /// The route serves or lists files that it did not.
    FurtherFiles,
    /// The route is deleted, so it would have no protection if it came back.
    Deleted,
    /// The listener returns after another source has removed it.
    Reopened,
    /// The route returns after another source has deleted it, and its last version has left the history.
    Forgotten,
    /// The versions could not be compared, so any protection may be lost.
    Unknown,
}

impl Opening {
    pub(super) fn new(subject: Subject, protection: &str, loss: Loss) -> Self {
        Self { subject, protection: protection.to_owned(), loss, served_by: None }
    }

    /// Returns the opening that stands for a comparison which has failed.
    #[must_use]
    pub fn unknown() -> Self {
        Self::new(Subject::Document, "", Loss::Unknown)
    }

    /// Returns the opening for a deleted route that returns, and whose last protection is unknown.
    #[must_use]
    pub fn forgotten(route: &str) -> Self {
        Self::new(Subject::Route(route.to_owned()), "", Loss::Forgotten)
    }

    /// Returns whether two openings of the same version may admit the same clients.
    #[must_use]
    pub fn may_overlap(&self, other: &Self) -> bool {
        match (&self.loss, &other.loss) {
            (Loss::Unknown, _) | (_, Loss::Unknown) => true,
            (Loss::Credential(own), Loss::Credential(other)) => own.fingerprint == other.fingerprint,
            (Loss::Credential(_), _) | (_, Loss::Credential(_)) => false,
            _ if (&self.subject, &self.protection) != (&other.subject, &other.protection) => false,
            (Loss::Addresses(own), Loss::Addresses(other)) => own.without(other) != *own,
            (Loss::Relaxed(own), Loss::Relaxed(other)) => own == other,
            _ => true,
        }
    }

    /// Returns the credential that is accepted in addition, if the opening is of that kind.
    #[must_use]
    pub fn credential(&self) -> Option<&Credential> {
        if let Loss::Credential(credential) = &self.loss { Some(credential) } else { None }
    }
}

impl fmt::Display for Subject {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Document => write!(out, "the gateway"),
            Self::Policy(name) => write!(out, "policy `{name}`"),
            Self::Listener(name) => write!(out, "listener `{name}`"),
            Self::Route(name) | Self::NewRoute(name) => write!(out, "route `{name}`"),
        }
    }
}

impl fmt::Display for Opening {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { subject, protection, loss, served_by } = self;
        match served_by {
            Some(route) => write!(out, "route `{route}` takes requests from {subject}, and ")?,
            None => write!(out, "{subject} ")?,
        }
        match loss {
            Loss::Public => write!(out, "is public, without `{protection}`"),
            Loss::Removed => write!(out, "no longer requires `{protection}`"),
            Loss::Refusal(status) => write!(out, "no longer responds with {status}"),
            Loss::Addresses(addresses) => {
                write!(out, "accepts addresses that `{protection}` did not, such as {addresses}")
            }
            Loss::SkippedPath(path) => write!(out, "no longer requires `{protection}` for {path}"),
            Loss::Replaced(other) => write!(out, "requires `{other}` instead of `{protection}`"),
            Loss::Relaxed(key) => {
                write!(out, "accepts more clients than `{protection}` did, because of `{key}`")
            }
            Loss::Credential(credential) if matches!(subject, Subject::Listener(_) | Subject::Policy(_)) => {
                write!(out, "accepts {} again", credential.description)
            }
            Loss::Credential(credential) => {
                write!(out, "accepts {} in the policy `{protection}` again", credential.description)
            }
            Loss::Reach => write!(out, "is no longer restricted by its `{protection}`"),
            Loss::FurtherFiles if protection == "root" => {
                write!(out, "publishes more files, because `root` has changed or has a shorter `add_prefix`")
            }
            Loss::FurtherFiles => write!(out, "publishes more files, because `{protection}` has changed"),
            Loss::Deleted => write!(out, "is deleted, although it is protected by `{protection}`"),
            Loss::Reopened => write!(out, "opens a port again that was closed"),
            Loss::Forgotten => {
                write!(
                    out,
                    "was deleted, and the history no longer shows how it was protected, so only `gogate config apply` brings it back"
                )
            }
            Loss::Unknown => {
                write!(out, "may lose protections, because the versions are too large to compare")
            }
        }
    }
}

/// Describes the first openings in one line.
#[must_use]
pub fn summarize(openings: &[Opening]) -> String {
    let mut items: Vec<_> = openings.iter().take(SUMMARIZED_MAX).map(Opening::to_string).collect();
    items.dedup();
    if openings.len() > SUMMARIZED_MAX {
        items.push(format!("and {} more", openings.len() - SUMMARIZED_MAX));
    }
    items.join("; ")
}
