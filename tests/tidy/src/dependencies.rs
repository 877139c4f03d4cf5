//! The dependency table of ARCHITECTURE.md as data: which of our crates may know which.

/// Each crate, its folder, and what it may depend on (ours only, dev-dependencies aside).
/// `*` means any.
pub const TABLE: &[(&str, &str, &[&str])] = &[
    ("towline-proto", "proto", &[]),
    ("towline-filesync", "lib/filesync", &["towline-system", "towline-proto"]),
    ("towline-policy", "lib/policy", &["towline-proto"]),
    ("towline-streams", "proto/streams", &["towline-proto"]),
    ("towline-telemetry", "lib/telemetry", &[]),
    ("towline-proxy", "lib/proxy", &[]),
    ("towline-system", "lib/system", &[]),
    ("towline-rpc", "proto/rpc", &["towline-proto", "towline-proxy", "towline-telemetry"]),
    (
        "towline-link",
        "proto/link",
        &[
            "towline-system",
            "towline-proto",
            "towline-proxy",
            "towline-rpc",
            "towline-streams",
            "towline-telemetry",
        ],
    ),
    (
        "towline-control-core",
        "control-plane/core",
        &["towline-audit", "towline-policy", "towline-proto"],
    ),
    (
        "towline-control-plane",
        "control-plane",
        &[
            "towline-attest",
            "towline-audit",
            "towline-http",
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
    ("towline-images", "lib/images", &["towline-proto", "towline-proxy"]),
    ("towline-attest", "lib/attest", &["towline-proto"]),
    ("towline-audit", "lib/audit", &["towline-proto"]),
    (
        "towline-scanner",
        "node-agent/scanner",
        &["towline-images", "towline-node-helper", "towline-proto"],
    ),
    ("towline-harden", "client/harden", &["towline-images"]),
    (
        "towline-http",
        "control-plane/http",
        &[
            "towline-console",
            "towline-control-core",
            "towline-sdk",
            "towline-rpc",
            "towline-policy",
            "towline-proto",
        ],
    ),
    ("towline-console", "control-plane/console", &[]),
    ("towline-intercept", "node-agent/intercept", &[]),
    ("towline-node-helper", "node-agent/helper", &[]),
    (
        "towline-node-agent",
        "node-agent",
        &[
            "towline-attest",
            "towline-scanner",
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
        "sdk",
        &[
            "towline-system",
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
        &[
            "towline-system",
            "towline-sdk",
            "towline-streams",
            "towline-filesync",
            "towline-policy",
            "towline-proto",
        ],
    ),
    (
        "towline-mcp",
        "client/mcp",
        &["towline-workspace", "towline-sync", "towline-sdk", "towline-policy", "towline-proto"],
    ),
    (
        "towline-supply-chain",
        "client/supply-chain",
        &[
            "towline-workspace",
            "towline-harden",
            "towline-images",
            "towline-attest",
            "towline-sdk",
            "towline-policy",
            "towline-proto",
        ],
    ),
    (
        "towline-workspace",
        "client/workspace",
        &[
            "towline-system",
            "towline-attest",
            "towline-daemon",
            "towline-harden",
            "towline-sync",
            "towline-sdk",
            "towline-rpc",
            "towline-streams",
            "towline-filesync",
            "towline-images",
            "towline-policy",
            "towline-proto",
        ],
    ),
    ("towline-ssh", "client/ssh", &["towline-sdk", "towline-proto"]),
    (
        "towline-daemon",
        "client/daemon",
        &[
            "towline-system",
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
            "towline-system",
            "towline-attest",
            "towline-audit",
            "towline-harden",
            "towline-daemon",
            "towline-sync",
            "towline-mcp",
            "towline-ssh",
            "towline-supply-chain",
            "towline-workspace",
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
    ("towline-bench-barrier", "benches/barrier", &["*"]),
    ("towline-bench-policy", "benches/policy", &["towline-policy", "towline-proto"]),
];

/// Each top-level folder of the product, and the other folders whose crates it may depend on.
pub const FOLDERS: &[(&str, &[&str])] = &[
    ("proto", &["lib"]),
    ("lib", &["proto"]),
    ("sdk", &["lib", "proto"]),
    ("control-plane", &["sdk", "lib", "proto"]),
    ("node-agent", &["lib", "proto"]),
    ("client", &["sdk", "lib", "proto"]),
    ("terraform", &["sdk", "lib", "proto"]),
];

/// Libraries that return typed results, and leave arguments, output and error reports to a program.
pub const LIBRARIES: &[&str] =
    &["towline-sdk", "towline-harden", "towline-supply-chain", "towline-workspace", "towline-mcp"];
/// The crates that those libraries may not depend on directly.
pub const FORBIDDEN_IN_LIBRARIES: &[&str] = &["anyhow", "clap", "indicatif"];

/// Crates that decide, and what they must not know, however indirectly.
pub const SANS_IO: &[&str] =
    &["towline-control-core", "towline-node-core", "towline-filesync", "towline-policy"];
/// Runtimes and transports.
pub const FORBIDDEN_IN_SANS_IO: &[&str] = &["tokio", "mio", "quinn", "rustls", "tonic", "hyper"];
