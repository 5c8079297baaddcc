//! Single sign-on to the admin API.

use crate::macros::{requests, responses};

pub mod operations {
    use super::{LoginOptions, LoginRedirect, LoginSession};
    use crate::operation::Operation;

    pub const OPTIONS: Operation<LoginOptions> = Operation::new("GET", "/v1/login");
    pub const BEGIN: Operation<LoginRedirect> = Operation::new("POST", "/v1/login");
    pub const FINISH: Operation<LoginSession> = Operation::new("POST", "/v1/login/finish");
    pub const REFRESH: Operation<LoginSession> = Operation::new("POST", "/v1/login/refresh");
    pub const END: Operation<()> = Operation::new("POST", "/v1/login/end");
}

requests! {
    /// The provider's response to a login.
    pub struct LoginCallback {
        /// The value from the call that began the login.
        pub pending: String,
        /// The query string with which the provider returned the browser to the console.
        pub query: String,
    }

    /// Identifies a session, even after its token has expired.
    pub struct SessionToken {
        pub token: String,
    }
}

responses! {
    /// The single sign-on settings of a node.
    pub struct LoginOptions {
        /// The URL at which a login must begin and end. Null if the node has no `admin.oidc`.
        pub console_url: Option<String>,
    }

    /// A login that continues at the provider.
    pub struct LoginRedirect {
        /// The page that the browser must open.
        pub url: String,
        /// A secret that is needed to finish this login.
        pub pending: String,
    }

    /// The session of a person.
    pub struct LoginSession {
        /// Authenticates calls like a token from the tokens file.
        pub token: String,
        /// The time at which the token must be refreshed.
        #[schemars(extend("format" = "date-time"))]
        pub expires_at: String,
        /// The page that ends the session at the provider. Null after a refresh, or if there is no such page.
        pub logout_url: Option<String>,
    }
}
