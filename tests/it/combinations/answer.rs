//! A response in a form that can be compared across protocols and routes.

use std::{collections::BTreeMap, io::Read};

use bytes::Bytes;
use http::Response;

/// The headers that may differ between two equal responses.
const VOLATILE_HEADERS: [&str; 9] = [
    "age",
    "cache-status",
    "connection",
    "date",
    "ratelimit",
    "retry-after",
    "set-cookie",
    "transfer-encoding",
    "x-request-id",
];

#[derive(Debug, Clone, Default)]
pub struct Answer {
    pub status: u16,
    /// The headers other than the volatile ones. Repeated headers are joined.
    pub headers: BTreeMap<String, String>,
    /// The body without its content coding, and without the request's id.
    pub body: String,
    pub cache_status: Option<String>,
    /// The `name=value` part of each `Set-Cookie`.
    pub cookies: Vec<String>,
}

impl Answer {
    pub fn new(response: &Response<Bytes>, request_id: &str) -> Self {
        let mut answer = Self { status: response.status().as_u16(), ..Self::default() };
        for (name, value) in response.headers() {
            let value = value.to_str().unwrap();
            match name.as_str() {
                "cache-status" => answer.cache_status = Some(value.to_owned()),
                "set-cookie" => answer.cookies.push(value.split(';').next().unwrap().to_owned()),
                name if VOLATILE_HEADERS.contains(&name) => {}
                name => {
                    let joined = answer.headers.entry(name.to_owned());
                    joined
                        .and_modify(|values| *values += &format!(", {value}"))
                        .or_insert_with(|| value.to_owned());
                }
            }
        }
        if answer.header("content-encoding") == Some("gzip") {
            flate2::read::GzDecoder::new(&response.body()[..]).read_to_string(&mut answer.body).unwrap();
        } else {
            answer.body = String::from_utf8_lossy(response.body()).replace(request_id, "ID");
        }
        answer
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(String::as_str)
    }

    pub fn is_cache_hit(&self) -> bool {
        self.cache_status
            .as_ref()
            .is_some_and(|status| status.contains("hit") || status.contains("collapsed"))
    }

    /// Describes how two responses differ, or returns `None` if they are equal.
    pub fn difference(&self, other: &Self) -> Option<String> {
        self.head_difference(other).or_else(|| {
            (self.body != other.body).then(|| format!("body {:.60?} against {:.60?}", self.body, other.body))
        })
    }

    pub fn head_difference(&self, other: &Self) -> Option<String> {
        if self.status != other.status {
            return Some(format!("status {} against {}", self.status, other.status));
        }
        self.header_difference(other, self.headers.keys().chain(other.headers.keys()).map(String::as_str))
    }

    pub fn header_difference<'a>(
        &self,
        other: &Self,
        names: impl IntoIterator<Item = &'a str>,
    ) -> Option<String> {
        let name = names.into_iter().find(|name| self.header(name) != other.header(name))?;
        Some(format!("{name}: {:?} against {:?}", self.header(name), other.header(name)))
    }
}
