//! The `error_service` policy, which fetches error pages from a service.

use std::ops::RangeInclusive;

use super::{
    super::{
        kind::{NAME, fn_parser, list, path_schema},
        table::{open, secret_query, section},
    },
    health_check::{parse_probe_path, parse_status_codes, status_codes_schema},
};

section! {
    /// Replaces error responses with pages from another service.
    pub struct ErrorService => ErrorServiceSpec {
        /// The name of the service that has the pages.
        service: String = open(NAME).required("add service: with the name of one under `services`"),
        /// The path and query of a page, in which `{status}` is replaced with the status code.
        path: String = secret_query(fn_parser(parse_probe_path, path_schema)).or("/"),
        /// The status codes whose responses are replaced. Codes below 400 have no effect.
        statuses: Vec<RangeInclusive<u16>> as Vec<String> = open(list("status codes", fn_parser(parse_status_codes, status_codes_schema))
            .not_empty("the list is empty, so no response would be replaced", "write [500-599]")).or("[500-599]"),
    }
}
