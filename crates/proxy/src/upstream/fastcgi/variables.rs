//! Describes a request in the variables of CGI (RFC 3875, section 4.1), with the additions of nginx and Caddy.

use std::{
    borrow::Cow,
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use gogate_config::document::FastCgi;
use gogate_http::{
    framing::fastcgi::RequestEncoder,
    head::headers::{X_FORWARDED_PORT, X_REAL_IP, address_value, host_name, is_https},
};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, header};
use percent_encoding::percent_decode_str;

/// The headers that do not become `HTTP_*` variables. Programs read `HTTP_PROXY` as their own proxy setting (CVE-2016-5385).
static OMITTED_HEADERS: [HeaderName; 4] = [
    header::CONTENT_LENGTH,
    header::CONTENT_TYPE,
    header::TRANSFER_ENCODING,
    HeaderName::from_static("proxy"),
];

/// The head of a request to a FastCGI service.
#[derive(Debug)]
pub(crate) struct CgiRequest {
    pub(crate) target: Uri,
    pub(crate) headers: HeaderMap,
    settings: Arc<FastCgi>,
    pub(crate) context: CgiContext,
}

/// The facts about a client's request that its headers do not contain. The gateway's own requests have none.
#[derive(Debug, Clone, Default)]
pub(crate) struct CgiContext {
    /// The port is 0 if it is unknown.
    pub(crate) client: Option<SocketAddr>,
    pub(crate) server: Option<IpAddr>,
    pub(crate) protocol: Option<&'static str>,
    /// The user whose password `basic_auth` has verified.
    pub(crate) user: Option<HeaderValue>,
    /// The script that a `files` route has found. It takes precedence over the service's `script`.
    pub(crate) script: Option<Arc<Script>>,
    pub(crate) client_url: Option<Box<ClientUrl>>,
}

/// The URL that the client has requested, if the request is forwarded with another.
#[derive(Debug, Clone)]
pub(crate) struct ClientUrl {
    pub(crate) target: Uri,
    /// The prefix that `strip_prefix` has removed, which may be empty. It is `None` after any other rewrite.
    pub(crate) stripped_prefix: Option<String>,
}

/// A script below a root directory. All paths are decoded.
#[derive(Debug)]
pub(crate) struct Script {
    /// The root with its links resolved, because PHP caches compiled scripts by their paths.
    pub(crate) root: Box<[u8]>,
    /// The path below the root, with a leading slash.
    pub(crate) name: Box<[u8]>,
    /// The rest of the request's path after the script.
    pub(crate) path_info: Box<[u8]>,
    /// Whether `root` is already the path that the endpoints see, so that `remote_root` does not apply.
    pub(crate) is_remote: bool,
}

/// Returns the directory and the name of a service's `script`, and the `PATH_INFO` for the decoded `path`.
pub(crate) fn split_script<'a>(script: &'a str, path: &'a [u8]) -> (&'a [u8], &'a [u8], &'a [u8]) {
    let (root, name) = script.as_bytes().split_at(script.rfind('/').unwrap_or(0));
    (root, name, path.strip_prefix(name).filter(|rest| rest.starts_with(b"/")).unwrap_or_default())
}

/// Writes variables, except those that the service's `params` override.
struct VariableWriter<'a> {
    encoder: RequestEncoder<'a>,
    params: &'a [(String, String)],
}

impl CgiRequest {
    pub(crate) fn new(target: Uri, headers: HeaderMap, settings: &Arc<FastCgi>) -> Self {
        Self { target, headers, settings: Arc::clone(settings), context: CgiContext::default() }
    }

    /// Appends the records that precede a body of `body_bytes` to `out`.
    pub(crate) fn encode(&self, method: &Method, body_bytes: u64, out: &mut Vec<u8>) {
        let mut writer = VariableWriter { encoder: RequestEncoder::new(out), params: &self.settings.params };
        self.write_script(&mut writer);
        self.write_request(method, body_bytes, &mut writer);
        self.write_addresses(&mut writer);
        self.write_headers(&mut writer);
        let VariableWriter { mut encoder, params } = writer;
        for (name, value) in params {
            encoder.add(name.as_bytes(), &[value.as_bytes()]);
        }
        encoder.finish(body_bytes > 0);
    }

    fn write_script(&self, writer: &mut VariableWriter<'_>) {
        let path: Cow<'_, [u8]> = percent_decode_str(self.target.path()).into();
        let (root, name, path_info) = match (self.context.script.as_deref(), &self.settings.script) {
            (Some(script), _) => {
                let remote =
                    self.settings.remote_root.as_deref().map(|root| root.trim_end_matches('/').as_bytes());
                (
                    remote.filter(|_| !script.is_remote).unwrap_or(&script.root),
                    &*script.name,
                    &*script.path_info,
                )
            }
            (None, Some(script)) => split_script(script, &path),
            // The application is not a script, and handles all paths itself.
            (None, None) => (&[][..], &[][..], &*path),
        };
        // Applications route by `REQUEST_URI`. A rewrite that only selects the script is therefore hidden from them, whereas a
        // rewrite to another of their own paths would have no effect if it were hidden.
        let names_script = !name.is_empty() && path.starts_with(name);
        let url = self.context.client_url.as_deref().filter(|url| {
            url.stripped_prefix.is_some() || names_script || url.target.path() == self.target.path()
        });
        let prefix: Cow<'_, [u8]> =
            percent_decode_str(url.and_then(|url| url.stripped_prefix.as_deref()).unwrap_or_default()).into();
        let target = url.map_or(&self.target, |url| &url.target).path_and_query();
        writer.add("REQUEST_URI", &[target.map_or("/", |target| target.as_str()).as_bytes()]);
        writer.add("SCRIPT_NAME", &[&prefix, name]);
        writer.add("DOCUMENT_URI", &[&prefix, name, path_info]);
        if !name.is_empty() {
            writer.add("SCRIPT_FILENAME", &[root, name]);
            writer.add("DOCUMENT_ROOT", &[root]);
        }
        if !path_info.is_empty() {
            writer.add("PATH_INFO", &[path_info]);
        }
    }

    fn write_request(&self, method: &Method, body_bytes: u64, writer: &mut VariableWriter<'_>) {
        let is_secure = is_https(&self.headers);
        let mut digits = itoa::Buffer::new();
        let has_length = body_bytes > 0 || self.headers.contains_key(header::CONTENT_LENGTH);
        for (name, value) in [
            ("GATEWAY_INTERFACE", "CGI/1.1"),
            ("SERVER_SOFTWARE", "gogate"),
            // A PHP that was built with `--enable-force-cgi-redirect` requires this variable.
            ("REDIRECT_STATUS", "200"),
            ("SERVER_PROTOCOL", self.context.protocol.unwrap_or("HTTP/1.1")),
            ("SERVER_NAME", host_name(&self.headers)),
            ("REQUEST_SCHEME", if is_secure { "https" } else { "http" }),
            ("REQUEST_METHOD", method.as_str()),
            ("QUERY_STRING", self.target.query().unwrap_or_default()),
            ("CONTENT_LENGTH", if has_length { digits.format(body_bytes) } else { "" }),
        ] {
            writer.add(name, &[value.as_bytes()]);
        }
        writer.add("CONTENT_TYPE", &[self.header(&header::CONTENT_TYPE).unwrap_or_default()]);
        if is_secure {
            writer.add("HTTPS", &[b"on"]);
        }
        if let Some(user) = &self.context.user {
            writer.add("REMOTE_USER", &[user.as_bytes()]);
        }
    }

    fn write_addresses(&self, writer: &mut VariableWriter<'_>) {
        let default_port: &[u8] = if is_https(&self.headers) { b"443" } else { b"80" };
        writer.add("SERVER_PORT", &[self.header(&X_FORWARDED_PORT).unwrap_or(default_port)]);
        if let Some(server) = self.context.server {
            writer.add("SERVER_ADDR", &[address_value(server).as_bytes()]);
        }
        match self.context.client {
            Some(client) => {
                writer.add("REMOTE_ADDR", &[address_value(client.ip()).as_bytes()]);
                writer.add("REMOTE_PORT", &[itoa::Buffer::new().format(client.port()).as_bytes()]);
            }
            None => writer.add("REMOTE_ADDR", &[self.header(&X_REAL_IP).unwrap_or_default()]),
        }
    }

    fn write_headers(&self, writer: &mut VariableWriter<'_>) {
        let mut variable = Vec::with_capacity(64);
        // The map yields all values of one name in a row.
        let mut headers = self.headers.iter().filter(|(name, _)| !OMITTED_HEADERS.contains(name)).peekable();
        while let Some((name, first)) = headers.next() {
            let mut value = Cow::Borrowed(first.as_bytes());
            while let Some((_, further)) = headers.next_if(|(other, _)| *other == name) {
                let joined = value.to_mut();
                joined.extend_from_slice(if name == header::COOKIE { b"; " } else { b", " });
                joined.extend_from_slice(further.as_bytes());
            }
            // Applications map `_`, `.` and `-` to the same character, so any other name could pose as a header that a policy sets.
            let name = name.as_str().bytes();
            if name.clone().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-')) {
                variable.clear();
                variable.extend_from_slice(b"HTTP_");
                variable.extend(name.map(|byte| if byte == b'-' { b'_' } else { byte.to_ascii_uppercase() }));
                writer.add(&variable, &[&value]);
            }
        }
    }

    fn header(&self, name: &HeaderName) -> Option<&[u8]> {
        self.headers.get(name).map(HeaderValue::as_bytes)
    }
}

impl VariableWriter<'_> {
    fn add(&mut self, name: impl AsRef<[u8]>, parts: &[&[u8]]) {
        if !self.params.iter().any(|(own, _)| own.as_bytes() == name.as_ref()) {
            self.encoder.add(name.as_ref(), parts);
        }
    }
}
