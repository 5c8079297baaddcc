//! Tests routes that lead back to the gateway.

use serde_json::json;

use crate::harness::{TestCluster, TestService, call, get};

#[test]
fn request_that_returns_to_the_gateway_ends_with_508() {
    let (cluster, app) = (TestCluster::start(1), TestService::start("app"));
    let listeners = json!({ "web": { "address": "127.0.0.1:0" } });
    cluster.apply(0, &json!({ "listeners": listeners }).to_string());
    let address = cluster.web(0);
    let document = json!({
        "listeners": listeners,
        "services": { "itself": { "endpoints": [address] }, "app": { "endpoints": [app.address] } },
        "policies": {
            "auth": { "forward_auth": { "service": "itself", "path": "/auth" } },
            "pages": { "error_service": { "service": "itself", "path": "/pages", "statuses": ["404"] } },
        },
        "routes": [
            { "name": "app", "match": { "path": "/app" }, "service": "app" },
            { "name": "auth", "match": { "path": "/auth" }, "service": "app", "policies": ["auth"] },
            { "name": "pages", "match": { "path": "/pages" }, "respond": { "status": 404 }, "policies": ["pages"] },
            { "name": "loop", "service": "itself" },
        ],
    });
    cluster.apply(0, &document.to_string());
    let response = get(address, "/").unwrap();
    assert_eq!(response.status, 508);
    assert!(response.text().contains("leads back to the gateway"), "{}", response.text());
    assert!(get(address, "/auth").unwrap().status >= 500);
    assert_eq!(get(address, "/pages").unwrap().status, 404);

    let chain = [("X-Request-ID", "one"), ("CDN-Loop", "cloudflare, gogate, gogate")];
    assert_eq!(call(address, "GET", "/app", &chain, "").unwrap().text(), "app");
}
