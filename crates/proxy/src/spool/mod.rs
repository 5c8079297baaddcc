//! Stores bodies in memory and then on disk, so that a service with few workers never waits for a slow client.

mod file;
mod request;
mod response;
mod ring;

pub(crate) use self::{file::SpoolSpace, request::RequestSpool, response::SpooledResponse};
