//! Tests how instances become known: registrations, watches, DNS, Docker and the API of Consul.

mod consul;
mod deployments;
mod discovery;
mod docker;
mod docker_deployments;
mod held_back;
mod instance_sets;
mod subsets;
mod watch;
