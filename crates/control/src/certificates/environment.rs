//! The clock, storage and network of a certificate order, behind an interface that a simulation can replace.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response};

use crate::secrets::SecretError;

/// The outside world of an attempt to obtain a certificate.
pub trait Environment: Send + Sync {
    /// Returns the Unix time in seconds.
    fn now(&self) -> i64;

    /// Returns the revision and value of a secret.
    fn read(&self, name: &str) -> Option<(u64, Bytes)>;

    /// Stores a secret if it has the `expected` revision, which is 0 for a new secret. Returns the new
    /// revision.
    fn write<'a>(
        &'a self,
        name: &'a str,
        value: &'a [u8],
        expected: u64,
    ) -> BoxFuture<'a, Result<u64, SecretError>>;

    /// Removes a secret if it has the `expected` revision.
    fn remove<'a>(&'a self, name: &'a str, expected: u64) -> BoxFuture<'a, Result<(), SecretError>>;

    /// Sends a request to a CA. The caller applies a timeout. An error ends with what the operator can do about it.
    fn send(&self, request: Request<Bytes>) -> BoxFuture<'_, Result<Response<Bytes>, String>>;

    /// Waits until the live nodes have installed `revision` of a certificate's record, and returns the nodes
    /// that still lag.
    fn nodes_behind<'a>(&'a self, certificate: &'a str, revision: u64) -> BoxFuture<'a, Vec<String>>;
}
