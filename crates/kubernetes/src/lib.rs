//! The Kubernetes controller of gogate. It translates Gateway API and Ingress resources into one part of the
//! gateway document, and sends that part, the endpoints and the referenced Secrets to the admin API.
//!
//! Each module imports only the modules below it:
//!
//! - [`controller`] watches Kubernetes and writes to both APIs. [`check`] reports on Ingresses without writing.
//! - [`translate`] is a pure function from Kubernetes objects to the desired state. `gateway` and `ingress` are
//!   its two halves.
//! - [`part`] collects the entries of the document, and [`status`] describes what is reported to Kubernetes.
//! - [`resources`] holds the Kubernetes objects, and [`settings`] holds the options of the translation.

#![forbid(unsafe_code)]

pub mod check;
pub mod controller;
pub mod part;
pub mod resources;
pub mod settings;
pub mod status;
pub mod translate;

mod gateway;
mod ingress;
