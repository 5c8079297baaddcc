//! The `discovery.docker` section of the node file, which configures the discovery of Docker containers.

use std::{fmt, path::PathBuf};

use super::{
    address,
    field::Field,
    kind::{BOOLEAN, NAME, fn_parser, ok_or_report, text_schema},
    problem::shown,
    table::{open, section},
};

/// Name suffix of the document entries and registry services generated from container labels.
pub const ENDING: &str = ".docker";

section! {
    /// Settings for discovering containers from a Docker engine.
    pub struct DockerConfig {
        /// `unix://PATH`, or `tcp://HOST:PORT` of a socket proxy.
        endpoint: DockerEndpoint = open(fn_parser(parse_docker_endpoint, text_schema)).or("unix:///var/run/docker.sock"),
        /// Serves containers without the label `traefik.enable`, too.
        exposed_by_default: bool = open(BOOLEAN).or("true"),
        /// The network in which containers are reached, unless a label names another one.
        network: Option<String> = open(NAME),
        /// The matching rule for Traefik routers whose labels specify none, like Traefik's `defaultRule`.
        default_rule: String = open(fn_parser(parse_default_rule, text_schema)).or("Host(`{{ normalize .Name }}`)"),
    }
}

/// The address of the Docker API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DockerEndpoint {
    /// The path of a Unix socket.
    Unix(PathBuf),
    /// `host:port`, without TLS.
    Tcp(String),
}

impl fmt::Display for DockerEndpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(file) => write!(formatter, "unix://{}", file.display()),
            Self::Tcp(address) => write!(formatter, "tcp://{address}"),
        }
    }
}

fn parse_docker_endpoint(field: &Field<'_>) -> Option<DockerEndpoint> {
    let text = field.scalar_as("an endpoint such as unix:///var/run/docker.sock")?;
    match text.split_once("://") {
        Some(("unix", file)) if !file.is_empty() => Some(DockerEndpoint::Unix(file.into())),
        Some(("tcp" | "http", at)) => {
            ok_or_report(field, address::reach(at.trim_end_matches('/'))).map(DockerEndpoint::Tcp)
        }
        _ => {
            let suggestion = "write unix:///var/run/docker.sock, or tcp://HOST:PORT";
            field.problem(format!("`{}` is not an endpoint of Docker", shown(text)), Some(suggestion.into()));
            None
        }
    }
}

fn parse_default_rule(field: &Field<'_>) -> Option<String> {
    field.scalar_as("a rule of Traefik").map(str::to_owned)
}
