//! The services behind the generated routes. They record every request that they receive.

use std::{
    collections::{BTreeSet, HashMap},
    net::SocketAddr,
    sync::Arc,
};

use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header, request::Parts};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, server::conn, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;

use crate::content::fastcgi::application::{self, CgiRequest};

/// The name under which a response that is not personal is made.
pub const ANYBODY: &str = "anybody";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Application,
    H2cApplication,
    Mirror,
    Authorization,
    ErrorPages,
}

/// A request as a service received it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Received {
    pub target: String,
    pub header_names: BTreeSet<String>,
    /// The identity that the gateway reported.
    pub user: Option<String>,
    pub is_mirrored: bool,
}

#[derive(Default)]
pub struct Services {
    /// The requests that the application and the mirror have received, by request id.
    received: Mutex<HashMap<String, Vec<Received>>>,
    /// The version of each host's content, which every write increases.
    versions: Mutex<HashMap<String, u32>>,
}

/// Returns content that is long enough to be compressed, and whose parts differ.
pub fn content(title: &str) -> String {
    (0..60).map(|line| format!("line {line} of {title}\n")).collect::<String>() + &".".repeat(1024)
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    headers.get(name)?.to_str().ok()
}

impl Services {
    /// Serves `role` on a new port until the test's runtime ends.
    pub fn listen(self: &Arc<Self>, role: Role) -> SocketAddr {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let (address, services) = (listener.local_addr().unwrap(), Arc::clone(self));
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).unwrap();
                let (io, services) = (TokioIo::new(stream), Arc::clone(&services));
                let service = service_fn(move |request| Arc::clone(&services).respond(role, request));
                if role == Role::H2cApplication {
                    tokio::spawn(
                        conn::http2::Builder::new(TokioExecutor::new()).serve_connection(io, service),
                    );
                } else {
                    tokio::spawn(conn::http1::Builder::new().serve_connection(io, service));
                }
            }
        });
        address
    }

    /// Serves the application through FastCGI on a new port.
    pub fn listen_with_fastcgi(self: &Arc<Self>) -> SocketAddr {
        let services = Arc::clone(self);
        application::start(move |CgiRequest { variables, body }| {
            let mut request =
                Request::builder().method(&*variables["REQUEST_METHOD"]).uri(&variables["REQUEST_URI"]);
            for (name, value) in &variables {
                if let Some(name) = name.strip_prefix("HTTP_") {
                    request = request.header(name.replace('_', "-"), value);
                }
            }
            let (head, ()) = request.body(()).unwrap().into_parts();
            services.record(&head, false);
            let (response, body) = services.serve_application(&head, body.into()).unwrap().into_parts();
            let lines = response
                .headers
                .iter()
                .map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap()));
            let head = format!(
                "Status: {}\r\nContent-Length: {}\r\n{}\r\n",
                response.status,
                body.len(),
                lines.collect::<String>()
            );
            application::output([head.as_bytes(), &body].concat())
        })
    }

    pub fn received(&self, request_id: &str) -> Vec<Received> {
        self.received.lock().get(request_id).cloned().unwrap_or_default()
    }

    pub fn forget_requests(&self) {
        self.received.lock().clear();
    }

    pub fn version(&self, host: &str) -> u32 {
        self.versions.lock().get(host).copied().unwrap_or_default()
    }

    pub fn change_content(&self, host: &str) {
        *self.versions.lock().entry(host.to_owned()).or_default() += 1;
    }

    async fn respond(
        self: Arc<Self>,
        role: Role,
        request: Request<Incoming>,
    ) -> hyper::Result<Response<Full<Bytes>>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let response = Response::builder();
        let response = match role {
            Role::Authorization => match text(&head.headers, "x-ticket") {
                Some(user) => response.header("x-user", user).body(Bytes::new()),
                None => response.status(StatusCode::UNAUTHORIZED).body("who are you?".into()),
            },
            Role::ErrorPages => {
                response.header(header::CONTENT_TYPE, "text/html").body(content("sorry").into())
            }
            Role::Mirror => {
                self.record(&head, true);
                response.body(Bytes::new())
            }
            Role::Application | Role::H2cApplication => {
                self.record(&head, false);
                self.serve_application(&head, body)
            }
        };
        let mut response = response.unwrap();
        if head.method == Method::HEAD && response.status() != StatusCode::NO_CONTENT {
            let length = std::mem::take(response.body_mut()).len();
            response.headers_mut().insert(header::CONTENT_LENGTH, length.into());
        }
        Ok(response.map(Full::new))
    }

    fn record(&self, head: &Parts, is_mirrored: bool) {
        let received = Received {
            target: head.uri.path_and_query().unwrap().to_string(),
            header_names: head.headers.keys().map(ToString::to_string).collect(),
            user: text(&head.headers, "x-user").map(str::to_owned),
            is_mirrored,
        };
        let id = text(&head.headers, "x-request-id").unwrap_or_default();
        self.received.lock().entry(id.to_owned()).or_default().push(received);
    }

    fn serve_application(&self, head: &Parts, body: Bytes) -> http::Result<Response<Bytes>> {
        let host = head.uri.host().or(text(&head.headers, "host")).unwrap();
        let resource = head.uri.path().rsplit('/').next().unwrap();
        let response = Response::builder();
        if !head.method.is_safe() {
            if resource == "page.html" {
                self.change_content(host);
            }
            return response.header(header::CONTENT_TYPE, "text/plain").body(body);
        }
        // A forwarded token takes precedence, so that another user's token shows as another user's page.
        let subject = text(&head.headers, "x-id-token").map(crate::harness::oidc_provider::subject_of);
        let verified = subject.as_deref().or(text(&head.headers, "x-user"));
        let by_cookie = text(&head.headers, "cookie").and_then(|cookie| cookie.strip_prefix("user="));
        let (user, cache_control, vary) = match resource {
            "broken" => return response.status(StatusCode::INTERNAL_SERVER_ERROR).body("broken".into()),
            "empty" => return response.status(StatusCode::NO_CONTENT).body(Bytes::new()),
            // A personal page that allows a shared cache to store one copy for each credential.
            "account" => {
                (verified.or(by_cookie), "public, max-age=600", Some("Authorization, X-API-Key, Cookie"))
            }
            // A personal page that relies on a shared cache not storing responses to authenticated requests.
            "inbox" => (verified, "max-age=600", None),
            // A public page that has expired when it arrives, and of which one user has a personal version.
            "news" if verified.or(by_cookie) == Some("bob") => (Some("bob"), "private", None),
            "news" => (None, "public, max-age=0", None),
            // Only the policy's `ttl` gives this page a lifetime.
            "plain" => (None, "public", None),
            "article" => (None, "max-age=600", None),
            _ => (None, "public, max-age=600", None),
        };
        let (user, version) = (user.unwrap_or(ANYBODY), self.version(host));
        let etag = format!("\"{resource}-{user}-{version}\"");
        let mut response = response.header(header::ETAG, &etag).header(header::CACHE_CONTROL, cache_control);
        if let Some(vary) = vary {
            response = response.header(header::VARY, vary);
        }
        if text(&head.headers, "if-none-match").is_some_and(|tag| tag.trim_start_matches("W/") == etag) {
            return response.status(StatusCode::NOT_MODIFIED).body(Bytes::new());
        }
        let media_type = if resource.ends_with(".webm") { "video/webm" } else { "text/html" };
        let response = response
            .header(header::CONTENT_TYPE, media_type)
            .header("x-made-for", user)
            .header("x-version", version);
        let content = Bytes::from(content(&etag));
        let Some((first, last)) = text(&head.headers, "range").and_then(|range| range[6..].split_once('-'))
        else {
            return response.body(content);
        };
        let (first, last) = (first.parse().unwrap(), last.parse().unwrap_or(content.len() - 1));
        response
            .status(StatusCode::PARTIAL_CONTENT)
            .header(header::CONTENT_RANGE, format!("bytes {first}-{last}/{}", content.len()))
            .body(content.slice(first..=last))
    }
}
