//! Tracks the members that may run release 0.1.0, which lacks the shared-secret handshake.
//!
//! During an upgrade from that release, such a member receives the secret without having authenticated
//! itself. This fallback applies only to addresses in the membership, and only while the cluster uses a
//! format that 0.1.0 can read.
//!
//! A member loses the fallback once it completes a handshake. All members regain it when any member calls
//! without a handshake, because the upgrade may be rolled back, and a downgraded follower reveals its release
//! only to the leader.

use std::collections::BTreeSet;

use parking_lot::Mutex;

/// The addresses of the members that may run release 0.1.0.
#[derive(Debug, Default)]
pub(in crate::raft) struct LegacyPeers {
    addresses: Mutex<PeerAddresses>,
}

#[derive(Debug, Default)]
struct PeerAddresses {
    members: BTreeSet<String>,
    with_handshake: BTreeSet<String>,
}

impl LegacyPeers {
    pub(in crate::raft) fn set_member_addresses(&self, members: BTreeSet<String>) {
        self.addresses.lock().members = members;
    }

    pub(in crate::raft) fn record_handshake(&self, address: &str) {
        let mut addresses = self.addresses.lock();
        if !addresses.with_handshake.contains(address) {
            addresses.with_handshake.insert(address.to_owned());
        }
    }

    /// Forgets all completed handshakes, because release 0.1.0 is still in use and other members may be
    /// rolled back to it.
    pub(in crate::raft) fn forget_handshakes(&self) {
        self.addresses.lock().with_handshake.clear();
    }

    /// Returns whether the node at `address` may be called without a handshake.
    pub(in crate::raft) fn may_skip_handshake(&self, address: &str) -> bool {
        let addresses = self.addresses.lock();
        addresses.members.contains(address) && !addresses.with_handshake.contains(address)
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

    use crate::{raft::PeerLinks, secret::PeerSecret};

    /// Accepts a connection like a 0.1.0 node, by sending HTTP/2 SETTINGS, and returns the client's first
    /// three bytes.
    async fn read_preface(listener: &TcpListener) -> String {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(&[0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 100]).await.unwrap();
        let mut first = [0; 3];
        stream.read_exact(&mut first).await.unwrap();
        String::from_utf8(first.to_vec()).unwrap()
    }

    #[tokio::test]
    async fn only_v0_1_members_get_legacy_authentication() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let links = PeerLinks::new(Some(Arc::new(PeerSecret::new("s").unwrap())), None, "n1:7170");
        let call = || async {
            let link = links.for_address(&address);
            let request = link.request(v1::IdentifyRequest::default(), None);
            drop(link.client().identify(request).await);
        };
        let (first, ()) = tokio::join!(read_preface(&listener), call());
        assert_eq!(first, "gog", "a non-member must complete the handshake");
        links.set_legacy_peers([address.clone()].into());
        let both = async { (read_preface(&listener).await, read_preface(&listener).await) };
        let (prefaces, ()) = tokio::join!(both, call());
        assert_eq!(prefaces, ("gog".to_owned(), "PRI".to_owned()));
    }

    #[test]
    fn a_handshake_disables_legacy_authentication_until_a_legacy_call_arrives() {
        let members = super::LegacyPeers::default();
        members.record_handshake("n1:7170");
        members.set_member_addresses(["n1:7170".to_owned(), "n2:7170".to_owned()].into());
        assert!(
            !members.may_skip_handshake("n1:7170")
                && members.may_skip_handshake("n2:7170")
                && !members.may_skip_handshake("n3:7170")
        );
        members.forget_handshakes();
        assert!(members.may_skip_handshake("n1:7170") && !members.may_skip_handshake("n3:7170"));
    }
}
