//! Members of release 0.1.0, which cannot prove that they know the secret.
//!
//! While a cluster is upgraded from that release, its nodes are called as they call each other: the secret is shown with each
//! call. Invariant: only to members that this node's own state names, as long as the cluster writes what that release reads,
//! and not to one that has proved itself since a member called as that release does: an upgrade may be taken back, and who
//! follows calls nobody but its leader. Neighbours: `membership::upgrade` says who they are, `stream` connects, `peers` hears who
//! calls.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// The addresses of members that may be of that release.
#[derive(Debug, Default)]
pub(super) struct UnprovenMembers {
    known: Mutex<Known>,
}

#[derive(Debug, Default)]
struct Known {
    members: BTreeSet<String>,
    proven: BTreeSet<String>,
}

// === impl UnprovenMembers ===

impl UnprovenMembers {
    pub(super) fn set(&self, members: BTreeSet<String>) {
        self.known.lock().members = members;
    }

    pub(super) fn note_proven(&self, address: &str) {
        let mut known = self.known.lock();
        if !known.proven.contains(address) {
            known.proven.insert(address.to_owned());
        }
    }

    /// Members of that release are there, and others may go back to it.
    pub(super) fn forget_proven(&self) {
        self.known.lock().proven.clear();
    }

    /// Whether the node there may be called although it proves nothing.
    pub(super) fn allows(&self, address: &str) -> bool {
        let known = self.known.lock();
        known.members.contains(address) && !known.proven.contains(address)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gogate_proto::v1;
    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpListener,
    };

    use crate::{raft::Links, secret::PeerSecret};

    /// What the node at the other end of a connection hears first, which says what a build without proofs says.
    async fn heard(listener: &TcpListener) -> String {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 100]).await.unwrap();
        let mut first = [0; 3];
        stream.read_exact(&mut first).await.unwrap();
        String::from_utf8(first.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn a_member_of_the_first_release_is_called_as_it_calls_and_nobody_else_is() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let links = Links::new(Some(Arc::new(PeerSecret::new("s").unwrap())), None, "n1:7170");
        let call = || async {
            let link = links.stranger(&address);
            let request = link.request(v1::IdentifyRequest::default(), None);
            drop(link.client().identify(request).await);
        };
        let (first, ()) = tokio::join!(heard(&listener), call());
        assert_eq!(first, "gog", "a stranger has to prove itself");
        links.set_unproven([address.clone()].into());
        let both = async { (heard(&listener).await, heard(&listener).await) };
        let (heard, ()) = tokio::join!(both, call());
        assert_eq!(heard, ("gog".to_owned(), "PRI".to_owned()));
    }

    #[test]
    fn whoever_has_proved_itself_is_called_without_that_only_after_a_member_has_called_so() {
        let members = super::UnprovenMembers::default();
        members.note_proven("n1:7170");
        members.set(["n1:7170".to_owned(), "n2:7170".to_owned()].into());
        assert!(!members.allows("n1:7170") && members.allows("n2:7170") && !members.allows("n3:7170"));
        members.forget_proven();
        assert!(members.allows("n1:7170") && !members.allows("n3:7170"));
    }
}
