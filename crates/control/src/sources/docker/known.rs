//! The allowlist of Traefik service and middleware options that labels may use.
//!
//! The importer ignores unknown options, which is unsafe for untrusted labels. A router that uses an unlisted
//! option, such as a mistyped one or one that names a file, denies all requests.

/// The way in which a Traefik option is handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OptionSupport {
    Translated,
    /// The option only tunes behaviour, so it is safe to ignore.
    LeftOut,
    Unknown,
}

/// Two space-separated lists of Traefik option names: those that gogate supports, and those that it ignores.
/// A trailing `*` matches any suffix.
type SupportedAndIgnoredOptions = (&'static str, &'static str);

const SERVICE_OPTIONS: SupportedAndIgnoredOptions = (
    "server.port server.scheme server.weight passhostheader sticky sticky.cookie sticky.cookie.name \
     sticky.cookie.secure sticky.cookie.samesite sticky.cookie.maxage sticky.cookie.httponly healthcheck.path \
     healthcheck.interval healthcheck.timeout healthcheck.hostname healthcheck.status healthcheck.headers.* \
     healthcheck.port healthcheck.scheme healthcheck.mode healthcheck.method",
    "sticky.cookie.* healthcheck.* passivehealthcheck.* responseforwarding.* serverstransport strategy \
     server.preservepath",
);

const HEADERS_MIDDLEWARE_OPTIONS: SupportedAndIgnoredOptions = (
    "customrequestheaders.* customresponseheaders.* stsseconds stsincludesubdomains stspreload framedeny \
     contenttypenosniff browserxssfilter customframeoptionsvalue contentsecuritypolicy referrerpolicy \
     permissionspolicy accesscontrolalloworiginlist accesscontrolallowmethods accesscontrolallowheaders \
     accesscontrolexposeheaders accesscontrolallowcredentials allowedhosts",
    "forcestsheader accesscontrolmaxage addvaryheader featurepolicy custombrowserxssvalue publickey \
     contentsecuritypolicyreportonly hostsproxyheaders isdevelopment ssl*",
);

const OPTIONS_BY_MIDDLEWARE: &[(&str, SupportedAndIgnoredOptions)] = &[
    ("addprefix", ("prefix", "")),
    ("basicauth", ("users realm headerfield removeheader", "")),
    ("buffering", ("maxrequestbodybytes", "mem* maxresponsebodybytes retryexpression")),
    ("chain", ("middlewares", "")),
    ("circuitbreaker", ("", "*")),
    ("compress", ("", "*")),
    ("contenttype", ("", "*")),
    ("errors", ("status service query", "*")),
    (
        "forwardauth",
        (
            "address authrequestheaders authresponseheaders",
            "trustforwardheader maxresponsebodysize addauthcookiestoresponse preservelocationheader \
             headerfield tls.insecureskipverify",
        ),
    ),
    ("grpcweb", ("alloworigins", "")),
    ("headers", HEADERS_MIDDLEWARE_OPTIONS),
    ("inflightreq", ("amount sourcecriterion.requesthost", "")),
    ("ipallowlist", ("sourcerange", "rejectstatuscode")),
    ("ipwhitelist", ("sourcerange", "")),
    (
        "ratelimit",
        (
            "average period burst sourcecriterion.requestheadername sourcecriterion.requesthost",
            "sourcecriterion.ipstrategy.*",
        ),
    ),
    ("redirectregex", ("regex replacement permanent", "")),
    ("redirectscheme", ("scheme port permanent", "")),
    ("replacepath", ("path", "")),
    ("replacepathregex", ("regex replacement", "")),
    ("retry", ("", "*")),
    ("stripprefix", ("prefixes", "forceslash")),
    ("stripprefixregex", ("regex", "")),
];

/// The middlewares that are accepted but have no effect. `errors` takes effect only if its service is resolved.
pub(super) const NO_OP_MIDDLEWARES: [&str; 4] = ["circuitbreaker", "contenttype", "errors", "retry"];

/// The middlewares that restrict access.
pub(super) const ACCESS_CONTROL_MIDDLEWARES: [&str; 4] =
    ["basicauth", "forwardauth", "ipallowlist", "ipwhitelist"];

/// Classifies a service option, given as the lowercase text after `loadbalancer.`.
pub(super) fn classify_service_option(option: &str) -> OptionSupport {
    classify_option(SERVICE_OPTIONS, option)
}

/// Classifies a middleware option. Both arguments must be lowercase, and `option` is empty for
/// `compress=true`.
pub(super) fn classify_middleware_option(kind: &str, option: &str) -> OptionSupport {
    match OPTIONS_BY_MIDDLEWARE.iter().find(|(known, _)| *known == kind) {
        Some(_) if kind == "compress" && option.is_empty() => OptionSupport::Translated,
        Some((_, options)) => classify_option(*options, option),
        None => OptionSupport::Unknown,
    }
}

fn classify_option((translated, left_out): SupportedAndIgnoredOptions, option: &str) -> OptionSupport {
    let fits =
        |known: &str| known.strip_suffix('*').map_or(known == option, |start| option.starts_with(start));
    if translated.split_whitespace().any(fits) {
        OptionSupport::Translated
    } else if left_out.split_whitespace().any(fits) {
        OptionSupport::LeftOut
    } else {
        OptionSupport::Unknown
    }
}
