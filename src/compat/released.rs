//! The paths under `gogate::` that releases have promised, as re-exports of the internal crates.
//!
//! The items are listed one by one, so that an item does not become a promise merely because another of our crates needs
//! it. `.ci/public-items` fails if an item of a release is missing here. gogate's own code does not use these paths.

#![allow(missing_docs, reason = "the re-exported items have their own documentation")]

pub use gogate_client as client;
pub use gogate_import as import;

/// The configuration formats, with the TLS and JOSE items that are built from them.
pub mod config {
    pub use gogate_config::{
        DOCUMENT_BYTES_MAX, Kind, MARK, Problem, Refusal, STAND_IN_PREFIX, StrictJson, TEXT_BYTES_MAX,
        UNIX_SOCKET_PREFIX, admin_oidc, check, check_container_references, check_key_formats, check_name,
        diff, diff_documents, docker, document, format_duration, incremental, keep_secrets, kind,
        masked_network, merge, named_file, named_parts, node, node_file, parse_duration, parse_ip_network,
        parse_size, password, patch_document, path_regex, pem, percent, permissions, problem, reach, read,
        read_argument, redact, references, remove_token, rewrite_regex, saved_text, sha256, sha256_hex, spec,
        text, to_json, tokens, unrestorable_marks, url_path, variables, with_stand_ins, yaml,
    };

    pub mod certificates {
        #[expect(deprecated, reason = "programs for 0.3.0 use the name `Certified`")]
        pub use gogate_config::certificates::{Certified, ValidatedCertificate, names};
        pub use gogate_tls::{
            Clients, certified, client, connector, described, for_service, listener, server,
        };

        pub mod self_signed {
            pub use gogate_tls::self_signed::{challenge, placeholder};
        }
    }

    pub mod jose {
        pub use gogate_config::jose::{
            ALGORITHMS, Algorithm, ED25519, algorithm, check_secret_length, is_symmetric, name,
            parse_public_key, requires_more, supported_algorithms,
        };
        pub use gogate_tls::jose::{Key, KeySet};
    }
}

/// The files of the web console.
pub mod console {
    pub use gogate_admin::console::{File, PAGE, POLICY, file};
}

/// The control plane and the admin API.
pub mod control {
    pub use self::{
        limits::{leases, owners},
        publish::compile,
        secrets::tickets,
        sources::{dns as discovery, docker, file as reload},
    };

    pub mod admin {
        pub mod auth {
            pub use gogate_admin::auth::{Access, Caller, Origin};
        }

        pub mod calls {
            pub use gogate_admin::server::calls::CALLS;
        }

        pub mod connection {
            pub use gogate_admin::server::connection::{Serves, serve};
        }

        pub mod context {
            pub use gogate_admin::context::{Context, SharedStartupState, Start};

            #[deprecated(since = "0.4.0", note = "renamed to `SharedStartupState`")]
            pub type Starting = SharedStartupState;
        }

        pub mod hosts {
            pub use gogate_admin::auth::hosts::{Hosts, host_of};
        }

        pub mod openapi {
            pub use gogate_admin::server::openapi::describe;
        }

        pub mod part_versions {
            pub use gogate_admin::context::part_versions::PartVersions;
        }

        pub mod redacted {
            pub use gogate_admin::context::redacted::RedactedConfigCache;

            #[deprecated(since = "0.4.0", note = "renamed to `RedactedConfigCache`")]
            pub type Redacted = RedactedConfigCache;
        }

        pub mod views {
            pub use gogate_admin::context::views::Views;
        }
    }

    pub mod backup {
        pub use gogate_control::backup::{BYTES_MAX, inspect, recover, survivor};
    }

    pub mod certificates {
        pub use gogate_control::certificates::{
            Attempt, AttemptOutcome, Certificates, Environment, ImportError, Progress, Renewing, import,
        };

        pub mod leader {
            pub use gogate_control::certificates::leader::Leader;
        }
    }

    pub mod consul {
        pub mod dns {
            pub use gogate_admin::consul::dns::{Sockets, serve};
        }

        pub mod probes {
            pub use gogate_admin::consul::probes::run;
        }
    }

    pub mod credentials {
        pub use gogate_admin::credentials::{
            WatchedCredentialFiles, keep, read_admin_tls, read_peer_tls, read_secret, read_tokens,
            warn_of_open_folder, warn_of_permissions,
        };

        #[deprecated(since = "0.4.0", note = "renamed to `WatchedCredentialFiles`")]
        pub type Watched = WatchedCredentialFiles;
    }

    pub mod drain {
        pub use gogate_control::drain::{Drain, hand_over};
    }

    pub mod heartbeats {
        pub use gogate_control::heartbeats::{Forwarder, Heartbeats, Renewal, channel};
    }

    pub mod limits {
        pub mod leases {
            pub use gogate_control::limits::leases::{FirstLeases, LeaseKeeper};
        }

        pub mod owners {
            pub use gogate_control::limits::owners::{OWNER_QUEUE, ask_owners, share_keys};
        }
    }

    pub mod named_parts {
        pub use gogate_control::named_parts::{
            MergedDocument, PartReplacementOutcome, ReplaceError, merged, replace,
        };

        #[deprecated(since = "0.4.0", note = "renamed to `MergedDocument`")]
        pub type Merged = MergedDocument;

        #[deprecated(since = "0.4.0", note = "renamed to `PartReplacementOutcome`")]
        pub type Replaced = PartReplacementOutcome;
    }

    pub mod observation {
        pub use gogate_control::observation::{
            BACKENDS, BudgetRefusals, FAILURES, Fresh, HISTORY, NodeTraffic, Observer, RequestStatistics,
            SELECTED, TRAFFIC,
        };

        #[deprecated(since = "0.4.0", note = "renamed to `RequestStatistics`")]
        pub type Flow = RequestStatistics;

        pub mod endpoints {
            pub use gogate_control::observation::endpoints::{
                Addresses, AllEndpoints, ENDPOINTS_MAX, SeenBackend, SeenService, SelectedEndpoints,
                Selection,
            };
        }

        pub mod history {
            pub use gogate_control::observation::history::{PERIOD, ROUTES_MAX, Sample};
        }
    }

    pub mod publish {
        pub use gogate_control::{
            publish::{Publisher, refusal, refusal_of},
            published::ActiveConfigStatus,
        };

        #[deprecated(since = "0.4.0", note = "renamed to `ActiveConfigStatus`")]
        pub type Published = ActiveConfigStatus;

        pub mod compile {
            pub use gogate_control::compile::{check, check_change, registered, services};
        }
    }

    pub mod rollouts {
        pub mod canary_analysis {
            pub use gogate_control::rollouts::canary_analysis::{StepMeasurements, StepResult};
        }

        pub mod change_analysis {
            pub use gogate_control::rollouts::change_analysis::{
                ChangeScope, ErrorJump, RecentTraffic, TrafficCounts,
            };
        }
    }

    pub mod secrets {
        pub use gogate_control::secrets::{KeyFiles, KeySource, SecretError, Secrets, keep};

        pub mod tickets {
            pub use gogate_control::secrets::tickets::keep;
        }
    }

    pub mod sites {
        pub use gogate_control::sites::Sites;
    }

    pub mod sources {
        pub mod dns {
            pub use gogate_control::sources::dns::{Discovery, Lookups, channel};
        }

        pub mod docker {
            pub use super::status;

            pub mod orphans {
                pub use gogate_control::sources::docker::orphans::run;
            }

            pub mod reporter {
                pub use gogate_control::sources::docker::reporter::Reporter;
            }

            pub mod writer {
                pub use gogate_control::sources::docker::writer::Writer;
            }
        }

        pub mod file {
            pub use gogate_control::sources::file::{Reload, wall_clock_ms};
        }

        pub mod status {
            pub use gogate_control::sources::status::{DUTIES, Duties, NOTICES, Notice, Status};
        }
    }

    pub mod watch {
        pub use gogate_control::watch::{
            Event, EventKind, Form, HEARTBEAT, LEADERLESS_MAX, Notification, Refused, Snapshot, WATCHERS_MAX,
            Watcher, Watches,
        };
    }
}

/// The data plane, which forwards requests.
pub mod proxy {
    pub use gogate_http::{
        framing::Framing,
        memory::memory_max,
        worker::{activity::Activity, descriptors::Descriptors},
    };
    pub use gogate_proxy::{
        Backend, Backends, BudgetShare, ChallengeResponses, ClusterBudget, ClusterBudgets, CompileError,
        Explanation, ForbiddenAddresses, Names, OwnerQuestion, Proxy, ProxyConfig, PublishError, Reserved,
        ResolvedAddress, RoutingTable, ServiceView, TICKET_LIFETIME, TicketKeys, find_auth_bypasses,
    };

    #[deprecated(since = "0.4.0", note = "renamed to `ForbiddenAddresses`")]
    pub type Forbidden = ForbiddenAddresses;

    #[deprecated(since = "0.4.0", note = "renamed to `ResolvedAddress`")]
    pub type Found = ResolvedAddress;

    #[deprecated(note = "use `find_auth_bypasses`")]
    #[must_use]
    pub fn ways_round(document: &gogate_config::document::Document) -> Vec<gogate_config::Problem> {
        find_auth_bypasses(document)
    }
}

/// The replacement of the binary without losing connections.
pub mod takeover {
    pub use gogate_http::takeover::{Binary, Handover, Predecessor, Sockets, Successor};
}

/// Logs, metrics and traces.
pub mod telemetry {
    pub use gogate_telemetry::{AUDIT, start};

    pub mod access_log {
        pub use gogate_telemetry::access_log::{AccessLog, Entry, Handle, Lines, ModelFields};
    }

    pub mod failures {
        pub use gogate_telemetry::failures::{FailedRequest, UPSTREAM_STATUS};
    }

    pub mod histogram {
        pub use gogate_telemetry::histogram::{DURATION_BUCKETS, Histogram, StreamDurations};
    }

    pub mod log_writer {
        pub use gogate_telemetry::log_writer::{AUDIT, Line, LogWriter, dropped};
    }

    pub mod metrics {
        pub use gogate_telemetry::metrics::{
            ACCESS_LOG_DROPPED_TOTAL, ACME_FAILURES, ACME_LIFE_LEFT_RATIO, ACME_ON_DEMAND_CERTIFICATES,
            ACME_ON_DEMAND_REQUESTS_TOTAL, ACME_ORDERS_TOTAL, ADMIN_REQUESTS_TOTAL, BACKEND_HEALTH, BANS,
            BUDGET_LEASE_RATE, BUDGET_ON_FLOOR, BUILD_INFO, CACHE_BYTES, CACHE_LIMIT_BYTES,
            CACHE_REQUESTS_TOTAL, CANARY_FAILED, CANARY_OVERDUE_SECONDS, CANARY_PERCENT,
            CERTIFICATE_NOT_AFTER_SECONDS, CIRCUIT_BREAKER_STATE, CONFIG_TRIALS, CONFIG_VERSION,
            CONNECTIONS_ACTIVE, CONNECTIONS_TOTAL, CONSUMER_KEYS, CONSUMERS, CROSS_ZONE_REQUESTS_TOTAL,
            DISCOVERY_ERRORS_TOTAL, DOCUMENT_PARTS_FAILED, ENDPOINT_REQUEST_DURATION_SECONDS,
            ENDPOINT_REQUESTS_TOTAL, ENDPOINTS_AVAILABLE, EXTENSION_CALLS_TOTAL, GATEWAY_FILE_REFUSED,
            GRPC_CALLS_TOTAL, HELD_REQUESTS, HTTP2_STREAMS_ACTIVE, HTTP2_STREAMS_FULL_TOTAL,
            LAST_REVERT_TIMESTAMP_SECONDS, LOG_DROPPED_TOTAL, MIRRORS_TOTAL, MODEL_REQUESTS_TOTAL,
            MODEL_TOKENS_TOTAL, OIDC_ENDED_SESSIONS, OIDC_EVENTS_TOTAL, OTHER, QUOTA_PARTITIONED,
            RAFT_ABSENT, RAFT_APPLIED_INDEX, RAFT_COMMIT_SECONDS, RAFT_FSYNC_SECONDS, RAFT_IS_LEADER,
            RAFT_PEER_LAG, RAFT_TERM, RAFT_WRITABLE, RATE_LIMIT_DECISIONS_TOTAL, REGISTRY_EXPIRATIONS_TOTAL,
            REGISTRY_INSTANCES, REJECTIONS_TOTAL, RELOAD_FAILED, REPLICA_DIFFERENCES_TOTAL,
            REQUEST_BYTES_TOTAL, REQUEST_DURATION_SECONDS, REQUESTS_TOTAL, RESERVED_BYTES,
            RESPONSE_BYTES_TOTAL, RETRIES_TOTAL, ROLLOUT_DECISIONS_TOTAL, SITE_FILES_DAMAGED,
            SITE_FILES_REPAIRED, SITE_VERSION, SPANS_DROPPED_TOTAL, STORE_BYTES, STREAM_BYTES_TOTAL,
            STREAM_DURATION_SECONDS, TASKS, TLS_HANDSHAKES_TOTAL, UDP_DROPPED_DATAGRAMS_TOTAL,
            UPSTREAM_CONNECTIONS, USAGE_UNREPORTED, WATCHERS, WATCHERS_CUT_TOTAL, counter, gauge,
        };
    }

    pub mod outcomes {
        pub use gogate_telemetry::outcomes::{ErrorClass, Outcomes, ResponseCounts, RouteOutcomes};
    }

    pub mod traces {
        pub use gogate_telemetry::traces::{Handle, Spans, Traces};
    }

    pub mod traffic {
        pub use gogate_telemetry::traffic::{
            Bytes, Connections, RequestLabels, RequestTotals, Traffic, UpstreamConnections,
        };
    }
}
