//! The request with which a browser ends its session at the provider (RP-Initiated Logout 1.0).

use gogate_http::worker::html::escape;

use super::form::with_query;

pub(super) const HINT_PARAMETER: &str = "id_token_hint";
/// Many servers refuse a request line of more than 8 KiB.
const URL_BYTES_MAX: usize = 7800;

/// A request to a provider's `end_session_endpoint`.
pub struct ProviderLogout<'a> {
    pub(super) endpoint: String,
    pub(super) parameters: Vec<(&'a str, &'a str)>,
}

impl ProviderLogout<'_> {
    /// Returns the request as a URL. The ID token is omitted if it makes the URL too long.
    pub fn into_url(mut self) -> String {
        if !self.fits_into_url() {
            self.parameters.retain(|(name, _)| *name != HINT_PARAMETER);
        }
        with_query(&self.endpoint, self.parameters)
    }

    pub(super) fn fits_into_url(&self) -> bool {
        with_query(&self.endpoint, self.parameters.clone()).len() <= URL_BYTES_MAX
    }

    /// Returns the request as an HTML form that submits itself. Its button serves browsers that block the script.
    pub(super) fn into_form(self) -> String {
        let input = |(name, value): &(&str, &str)| {
            format!("<input type=hidden name={name} value=\"{}\">", escape(value))
        };
        format!(
            "<form method=post action=\"{}\">{}<button>Log out at the login provider</button></form><script>document.forms[0].submit()</script>",
            escape(&self.endpoint),
            self.parameters.iter().map(input).collect::<String>()
        )
    }
}
