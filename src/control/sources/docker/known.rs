//! Which options of Traefik's services and middlewares labels may have.
//!
//! `import` reads what it knows and passes over the rest. Here, everything is listed: a mistyped option, or one that names a
//! file or an address, closes the routers that use it.

/// What becomes of an option.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Treatment {
    Translated,
    /// It only tunes.
    LeftOut,
    Unknown,
}

/// The options that are translated, and those that are left out. A `*` at the end stands for any rest.
type Options = (&'static str, &'static str);

const SERVICE: Options = (
    "server.port server.scheme passhostheader sticky sticky.cookie sticky.cookie.name healthcheck.path \
     healthcheck.interval healthcheck.hostname",
    "sticky.cookie.* healthcheck.* passivehealthcheck.* responseforwarding.* serverstransport strategy \
     server.weight server.preservepath",
);

const HEADERS: Options = (
    "customrequestheaders.* customresponseheaders.* stsseconds stsincludesubdomains stspreload framedeny \
     contenttypenosniff browserxssfilter customframeoptionsvalue contentsecuritypolicy referrerpolicy \
     permissionspolicy accesscontrolalloworiginlist accesscontrolallowmethods accesscontrolallowheaders \
     accesscontrolexposeheaders accesscontrolallowcredentials",
    "forcestsheader accesscontrolmaxage addvaryheader featurepolicy custombrowserxssvalue publickey \
     contentsecuritypolicyreportonly hostsproxyheaders isdevelopment ssl*",
);

const MIDDLEWARES: &[(&str, Options)] = &[
    ("addprefix", ("prefix", "")),
    ("basicauth", ("users realm headerfield removeheader", "")),
    ("buffering", ("maxrequestbodybytes", "mem* maxresponsebodybytes retryexpression")),
    ("chain", ("middlewares", "")),
    ("circuitbreaker", ("", "*")),
    ("compress", ("", "*")),
    ("contenttype", ("", "*")),
    ("errors", ("", "*")),
    (
        "forwardauth",
        (
            "address authrequestheaders authresponseheaders",
            "trustforwardheader maxresponsebodysize addauthcookiestoresponse preservelocationheader \
             headerfield tls.insecureskipverify",
        ),
    ),
    ("headers", HEADERS),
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

/// The middlewares of which nothing is translated.
pub(super) const IDLE: [&str; 4] = ["circuitbreaker", "contenttype", "errors", "retry"];

/// The middlewares that keep somebody out.
pub(super) const GUARDS: [&str; 4] = ["basicauth", "forwardauth", "ipallowlist", "ipwhitelist"];

/// `option`: what follows `loadbalancer.`, in lower case.
pub(super) fn of_service(option: &str) -> Treatment {
    treatment(SERVICE, option)
}

/// Both in lower case; `compress=true` has no option.
pub(super) fn of_middleware(kind: &str, option: &str) -> Treatment {
    match MIDDLEWARES.iter().find(|(known, _)| *known == kind) {
        Some(_) if kind == "compress" && option.is_empty() => Treatment::Translated,
        Some((_, options)) => treatment(*options, option),
        None => Treatment::Unknown,
    }
}

fn treatment((translated, left_out): Options, option: &str) -> Treatment {
    let fits =
        |known: &str| known.strip_suffix('*').map_or(known == option, |start| option.starts_with(start));
    if translated.split_whitespace().any(fits) {
        Treatment::Translated
    } else if left_out.split_whitespace().any(fits) {
        Treatment::LeftOut
    } else {
        Treatment::Unknown
    }
}
