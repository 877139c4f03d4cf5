//! The paths that release ff3057d6 added to `towline_policy`.

use towline_policy::{
    BUILT_IN as _, DOCUMENT_MAX as _, Decision as _, Document as _, DocumentError as _,
    EventAction as _, EventWatch as _, Files as _, Host as _, HostError as _, ImageRules as _,
    Inspect as _, Limits as _, McpDecision as _, NameError as _, Origin as _,
    PLACEHOLDER_PREFIX as _, PatchClock as _, Pattern as _, PatternError as _, RULES_MAX as _,
    Request as _, Requirement as _, Rules as _, RulesError as _, SECRET_HOSTS_MAX as _,
    SECRET_VALUE_MAX as _, SecretError as _, SecretHeader as _, Signer as _, Verdict as _,
    built_in as _, carried_addresses as _, check_policy_name as _, check_secret as _,
    check_secret_name as _, check_secret_value as _, describe_finding as _, placeholder as _,
    secret_host as _, severity_name as _, suggest as _,
};

methods! { towline_policy::Decision: hint, is_allowed }
methods! { towline_policy::Document: asks, parse, rule_count }
methods! { towline_policy::EventAction: as_str }
methods! { towline_policy::EventWatch: check }
methods! { towline_policy::Files: is_empty, merge }
methods! { towline_policy::Host: address, name, parse }
methods! { towline_policy::Limits: min }
methods! { towline_policy::Origin: as_str }
methods! {
    towline_policy::PatchClock:
    database_max_age, deadline, due_ms, is_overdue, is_stale, merge, scan_state
}
methods! { towline_policy::Pattern: matches, matches_host, of, parse }
methods! { towline_policy::Requirement: name }
methods! {
    towline_policy::Rules:
    closed, covers, decide, decide_mcp, denied_ranges, files, image_rules, is_closed,
    is_unrestricted, limits, new, next_expiry, secrets_for
}
methods! { towline_policy::SecretHeader: parse }
methods! { towline_policy::Verdict: as_str }
