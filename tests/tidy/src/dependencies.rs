//! The dependency table of ARCHITECTURE.md as data: which of our crates may know which.

/// Each crate, its folder, and what it may depend on (ours only, dev-dependencies aside).
/// `*` means any.
pub const TABLE: &[(&str, &str, &[&str])] = &[
    ("towline-proto", "proto", &[]),
    ("towline-filesync", "proto/filesync", &["towline-proto"]),
    ("towline-policy", "proto/policy", &["towline-proto"]),
    ("towline-streams", "proto/streams", &["towline-proto"]),
    ("towline-telemetry", "proto/telemetry", &[]),
    ("towline-proxy", "proto/proxy", &[]),
    ("towline-rpc", "proto/rpc", &["towline-proto", "towline-proxy", "towline-telemetry"]),
    (
        "towline-link",
        "proto/link",
        &["towline-proto", "towline-proxy", "towline-rpc", "towline-streams", "towline-telemetry"],
    ),
    ("towline-control-core", "control-plane/core", &["towline-policy", "towline-proto"]),
    (
        "towline-control-plane",
        "control-plane",
        &[
            "towline-control-core",
            "towline-link",
            "towline-rpc",
            "towline-telemetry",
            "towline-policy",
            "towline-proto",
        ],
    ),
    ("towline-node-core", "node-agent/core", &["towline-proto"]),
    (
        "towline-guest-agent",
        "node-agent/guest",
        &["towline-proto", "towline-filesync", "towline-streams"],
    ),
    ("towline-images", "node-agent/images", &["towline-proto", "towline-proxy"]),
    ("towline-intercept", "node-agent/intercept", &[]),
    ("towline-node-helper", "node-agent/helper", &[]),
    (
        "towline-node-agent",
        "node-agent",
        &[
            "towline-node-core",
            "towline-node-helper",
            "towline-filesync",
            "towline-images",
            "towline-intercept",
            "towline-link",
            "towline-proxy",
            "towline-rpc",
            "towline-telemetry",
            "towline-streams",
            "towline-policy",
            "towline-proto",
        ],
    ),
    (
        "towline-sdk",
        "client/sdk",
        &[
            "towline-link",
            "towline-rpc",
            "towline-telemetry",
            "towline-streams",
            "towline-filesync",
            "towline-policy",
            "towline-proto",
        ],
    ),
    (
        "towline-sync",
        "client/sync",
        &["towline-sdk", "towline-streams", "towline-filesync", "towline-policy", "towline-proto"],
    ),
    ("towline-mcp", "client/mcp", &["towline-sdk", "towline-policy", "towline-proto"]),
    ("towline-ssh", "client/ssh", &["towline-sdk", "towline-proto"]),
    (
        "towline-daemon",
        "client/daemon",
        &[
            "towline-sync",
            "towline-sdk",
            "towline-link",
            "towline-proxy",
            "towline-rpc",
            "towline-telemetry",
            "towline-streams",
            "towline-filesync",
            "towline-images",
            "towline-policy",
            "towline-proto",
        ],
    ),
    (
        "towline-client",
        "client",
        &[
            "towline-daemon",
            "towline-sync",
            "towline-mcp",
            "towline-ssh",
            "towline-sdk",
            "towline-link",
            "towline-rpc",
            "towline-telemetry",
            "towline-streams",
            "towline-filesync",
            "towline-images",
            "towline-policy",
            "towline-proto",
        ],
    ),
    (
        "terraform-provider-towline",
        "terraform/provider",
        &["towline-sdk", "towline-rpc", "towline-policy", "towline-proto"],
    ),
    (
        "towline-simulator",
        "tests/simulator",
        &["towline-control-core", "towline-node-core", "towline-filesync", "towline-proto"],
    ),
    ("towline-compat", "tests/compat", &["*"]),
    ("towline-end-to-end", "tests/end-to-end", &["*"]),
    ("towline-fuzz-targets", "tests/fuzz-targets", &["*"]),
    ("towline-test-support", "tests/support", &["towline-proto", "towline-rpc"]),
    ("towline-tidy", "tests/tidy", &[]),
    ("towline", "packaging", &["*"]),
    ("towline-benches", "benches", &["*"]),
    ("towline-bench-policy", "benches/policy", &["towline-policy", "towline-proto"]),
];

/// Crates that decide, and what they must not know, however indirectly.
pub const SANS_IO: &[&str] =
    &["towline-control-core", "towline-node-core", "towline-filesync", "towline-policy"];
/// Runtimes and transports.
pub const FORBIDDEN_IN_SANS_IO: &[&str] = &["tokio", "mio", "quinn", "rustls", "tonic", "hyper"];
