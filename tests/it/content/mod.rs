//! Tests the content that the gateway serves itself: cached responses, files, sites and PHP.

pub(crate) mod cache;
mod cache_purge;
pub(crate) mod fastcgi;
pub(crate) mod files;
mod pages;
mod site_repair;
mod sites;
