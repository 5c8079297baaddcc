//! Fenced addresses, which disconnect a moving voter without changing the set of voters (docs/design/consensus.md).
//!
//! A fenced address is the old address followed by a remark. No release can connect to it, because it is no valid
//! `host:port`.

const REMARK_START: &str = " (moving since entry ";

/// Returns the fenced form of `address`. `membership_index` makes each fence unique, so that a move that was
/// confirmed for an earlier fence cannot bypass this one.
pub(crate) fn fence(address: &str, membership_index: u64) -> String {
    format!("{}{REMARK_START}{membership_index})", unfenced(address))
}

/// Returns the address at which a member last ran, whether or not `address` is fenced.
pub(crate) fn unfenced(address: &str) -> &str {
    address.split_once(REMARK_START).map_or(address, |(address, _)| address)
}

pub(crate) fn is_fenced(address: &str) -> bool {
    address.contains(REMARK_START)
}

#[cfg(test)]
mod tests {
    use std::{net::TcpListener, time::Duration};

    use super::*;
    use crate::platform;

    #[test]
    fn a_fenced_address_is_unique_and_keeps_the_old_address() {
        for address in ["10.0.0.1:7000", "[::1]:7000", "n1.example:7000"] {
            let first = fence(address, 7);
            let second = fence(&first, 9);
            assert_ne!(first, second);
            assert_eq!([unfenced(address), unfenced(&first), unfenced(&second)], [address; 3]);
            assert!(is_fenced(&second) && !is_fenced(address));
        }
    }

    #[tokio::test]
    async fn a_fenced_address_cannot_be_reached() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let (address, timeout) = (listener.local_addr().unwrap().to_string(), Duration::from_secs(10));
        assert!(platform::connect(&address, timeout).await.is_ok());
        assert!(platform::connect(&fence(&address, 7), timeout).await.is_err());
    }
}
